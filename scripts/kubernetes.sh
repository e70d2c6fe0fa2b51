#!/usr/bin/env bash
# Runs a command against a temporary Kubernetes cluster with one host. Requires root, Debian and
# micromamba. The cluster has its own namespaces, and ends with the command.
# Usage: kubernetes.sh BINARY_DIRECTORY COMMAND...
# It cannot pull images. Its only image is leveret:VERSION, which is DEBIAN_ROOT plus the binaries.
set -euo pipefail
repository=$(realpath "$(dirname "$0")/..")
tools=${XDG_CACHE_HOME:-$HOME/.cache}/leveret/kubernetes
export PATH=$tools/conda/bin:$tools/debian/usr/bin:$tools/debian/usr/sbin:$PATH

if [ $$ != 1 ]; then
  "$(dirname "$0")/apt-install.sh" busybox-static iptables
  [ -x "$tools/conda/bin/coredns" ] ||
    micromamba create -y -q -p "$tools/conda" -c conda-forge kubernetes-{server,client}=1.34 kubernetes-helm etcd coredns
  # These are unpacked, because installing them would replace the runtime of a Docker engine.
  if [ ! -x "$tools/debian/usr/sbin/runc" ]; then
    (cd "$tools" && apt-get download containerd containernetworking-plugins runc)
    for package in "$tools"/*.deb; do dpkg-deb --extract "$package" "$tools/debian" && rm "$package"; done
  fi
  WORK=$(mktemp -d -t leveret-kubernetes-XXXXXX)
  trap 'rm -rf "$WORK"' EXIT
  WORK=$WORK unshare --net --uts --mount-proc --pid --kill-child "$0" "$@"
  exit
fi

binaries=$1 host=192.0.2.1
shift
image=leveret:$(sed -n 's/^appVersion: "\(.*\)"/\1/p' "$repository/docker/helm/leveret/Chart.yaml")
export KUBECONFIG=$WORK/kubeconfig CONTAINERD_NAMESPACE=k8s.io no_proxy='*' NO_PROXY='*'
daemon() { "$@" &>"$WORK/$1.log" & }
retry() {
  local deadline=$((SECONDS + 180))
  until "$@" &>/dev/null; do
    if ((SECONDS > deadline)); then tail "$WORK"/*.log && echo "timed out waiting for: $*" && exit 1; fi >&2
    sleep 0.5
  done
}

for directory in /run /var/lib /var/log; do mount -t tmpfs none $directory; done
# The kubelet changes these settings of the whole machine, so it gets copies.
for setting in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}}; do
  cat "$setting" >"/run/${setting##*/}"
  mount --bind "/run/${setting##*/}" "$setting"
done
mount --make-rshared /
hostname host
ip link set lo up
ip link add host0 up type bridge
ip address add $host/24 dev host0
ip route add default dev host0

cd "$WORK"
mkdir -p network root/usr/local/{bin,lib}
install --strip "$binaries"/leveret{,ctl} /bin/busybox root/usr/local/bin
ldd "$binaries/leveret" | while read -r _ _ library _; do
  if [ -f "$library" ] && [ ! -e "$DEBIAN_ROOT$library" ]; then cp "$library" root/usr/local/lib; fi
done
tar -cf layer.tar -C "$DEBIAN_ROOT" . -C "$WORK/root" .
variables=$(sed -En 's/^ENV ((PATH|LEVERET_).*)/"\1",/p' "$repository/docker/Dockerfile")
# The default command lets the image serve as the sandbox of each pod.
cat >image.json <<END
{"os": "linux", "architecture": "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')",
 "config": {"Cmd": ["sleep", "infinity"], "Env": [$variables "LD_LIBRARY_PATH=/usr/local/lib"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -d' ' -f1)"]}}
END
echo "[{\"RepoTags\": [\"$image\"], \"Config\": \"image.json\", \"Layers\": [\"layer.tar\"]}]" >manifest.json

cat >network/pods.conf <<END
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "isDefaultGateway": true,
 "ipam": {"type": "host-local", "subnet": "198.18.0.0/16"}}
END
# Without cgroups of their own choice, containers stay within the caller's, and have no limits.
cat >containerd.toml <<END
version = 2
root = "$WORK/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
cni.bin_dir = "$tools/debian/usr/lib/cni"
cni.conf_dir = "$WORK/network"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
sandbox_image = "$image"
END
cat >kubelet.yaml <<END
---
{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration,
 authentication: {anonymous: {enabled: true}}, authorization: {mode: AlwaysAllow},
 cgroupsPerQOS: false, enforceNodeAllocatable: [], failSwapOn: false, syncFrequency: 10s,
 evictionHard: {nodefs.available: 1%}, imageGCHighThresholdPercent: 100, volumePluginDir: /run/plugins,
 clusterDNS: [$host], clusterDomain: cluster.local, resolvConf: /dev/null}
END
printf '. {\n kubernetes cluster.local {\n kubeconfig %s\n }\n}\n' "$KUBECONFIG" >Corefile
openssl genrsa -out accounts.key 2048
token=$(openssl rand -hex 20)
echo "$token,test,1,system:masters" >tokens
{
  kubectl config set-cluster private --server https://$host:6443 --insecure-skip-tls-verify
  kubectl config set-credentials private --token "$token"
  kubectl config set-context private --cluster private --user private
  kubectl config use-context private
} >/dev/null

daemon containerd --config containerd.toml
daemon etcd --data-dir /run/etcd
daemon kube-apiserver --cert-dir certificates --token-auth-file tokens --etcd-servers 127.0.0.1:2379 \
  --service-account-{key,signing-key}-file=accounts.key --service-account-issuer private --watch-cache=false \
  --service-cluster-ip-range 198.19.0.0/24 --kubelet-preferred-address-types InternalIP
retry ctr version
tar -c manifest.json image.json layer.tar | ctr images import - >/dev/null
rm -r layer.tar root
retry kubectl get namespace default
for program in kube-{controller-manager,scheduler}; do daemon "$program" --kubeconfig "$KUBECONFIG" --leader-elect=false; done
daemon kube-proxy --kubeconfig "$KUBECONFIG" --conntrack-{max-per-core,tcp-timeout-{established,close-wait}}=0
daemon kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --root-dir "$WORK/kubelet" --node-ip $host
kubelet=$!
disown $kubelet
daemon coredns
# The end of the PID namespace would leave the cgroups of the containers behind.
trap 'kill -KILL $kubelet; ctr tasks list -q | xargs -r ctr tasks delete --force &>/dev/null || true' EXIT

# There is no provisioner, so claims bind to a supply of directories.
{
  echo '---
    {apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner, allowVolumeExpansion: true,
    metadata: {name: directories, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}'
  for volume in volume-{1..50}; do
    mkdir "$volume"
    echo "---
      {apiVersion: v1, kind: PersistentVolume, metadata: {name: $volume}, spec: {storageClassName: directories,
      accessModes: [ReadWriteOnce], capacity: {storage: 10Gi}, local: {path: $WORK/$volume}, nodeAffinity: {required:
      {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: In, values: [linux]}]}]}}}}"
  done
} | kubectl create -f - >/dev/null
retry kubectl wait node/host --for condition=Ready
cd "$OLDPWD"
"$@"
