{{- if .Values.check.enabled }}
{{- $name := include "leveret.name" . }}
{{- $secrets := include "leveret.secrets" . | fromYaml }}
{{- if not .Values.auth.existingSecret }}{{ $_ := set $secrets "auth" (print $name "-check") }}{{ end }}
{{- if .Values.definitions.inline }}{{ $_ := set $secrets "definitions" (print $name "-check") }}{{ end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-check
  labels: {{- include "leveret.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 280
  template:
    metadata:
      labels:
        {{- include "leveret.jobSelector" . | nindent 8 }}
        {{- with .Values.jobs.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        {{- include "leveret.configAnnotation" . | nindent 8 }}
        {{- with .Values.jobs.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "leveret.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- /* An account that the chart creates may not exist yet. */}}
      {{- if and .Values.serviceAccount.name (not .Values.serviceAccount.create) }}
      serviceAccountName: {{ quote .Values.serviceAccount.name }}
      {{- end }}
      {{- with .Values.initContainers }}
      initContainers: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: check
          {{- include "leveret.container" . | nindent 10 }}
          command:
            - bash
            - -euc
            - |
              refuse() { echo "refused: $*" >&2; exit 1; }
              {{- include "leveret.acceptedSecret" . | nindent 14 }}
              leveret config check >/dev/null || refuse "the configuration is invalid"

              # A cluster that is down has nothing left to protect, and this change may repair it.
              serves() { timeout 5 bash -c ": </dev/tcp/{{ include "leveret.host" . }}/$1" 2>/dev/null; }
              serves 5672 || serves 5671 || { echo "no node serves clients; checked only the configuration"; exit; }

              [ -z "${CURRENT_SECRET:-}" ] || printf %s "$CURRENT_SECRET" | cmp -s - /etc/leveret-auth/cluster-secret ||
                refuse "this would replace the cluster secret; upgrade instead of rolling back, or set auth.existingSecret if the chart is only rendered"

              {{- include "leveret.login" . | nindent 14 }}
              replicas={{ int .Values.replicas }}
              if members=$(leveretctl --timeout 20 cluster_status); then
                for ordinal in $(sed -n 's/^leveret@{{ $name }}-\([0-9]*\)\t.*/\1/p' <<<"$members" | sort -rn); do
                  [ "$ordinal" -lt $replicas ] ||
                    refuse "replicas is $replicas, but {{ $name }}-$ordinal is a member; first run: leveretctl retire_node leveret@{{ $name }}-$ordinal"
                done
              elif getent hosts {{ $name }}-$replicas.{{ include "leveret.domain" . }} >/dev/null; then
                refuse "cannot tell whether {{ $name }}-$replicas is still a member; check the administrator's password and jobs.url"
              fi
          env:
            - {name: LEVERET_NODE__NAME, value: {{ $name }}-0}
            - {name: LEVERET_CLUSTER__PEERS, value: {{ include "leveret.peers" . | quote }}}
            - name: CURRENT_SECRET
              valueFrom:
                secretKeyRef: {name: {{ include "leveret.secretName" . | quote }}, key: cluster-secret, optional: true}
            {{- include "leveret.passwordEnv" . | nindent 12 }}
            {{- include "leveret.nodeEnv" . | nindent 12 }}
          resources: {{- toYaml .Values.jobs.resources | nindent 12 }}
          volumeMounts: {{- include "leveret.nodeMounts" . | nindent 12 }}
      volumes:
        - {name: data, emptyDir: {}}
        {{- include "leveret.configVolume" . | nindent 8 }}
        {{- /* With `optional`, a missing Secret is reported instead of blocking the pod. */}}
        {{- range $volume, $secret := $secrets }}
        - name: {{ $volume }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 288, optional: true}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
{{- end }}
