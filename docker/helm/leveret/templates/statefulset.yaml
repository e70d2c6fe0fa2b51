{{- $name := include "leveret.name" . }}
{{- /* Kubernetes would refuse this too, but only after the other objects have changed. */}}
{{- $size := .Values.persistence.size }}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "metadata" "annotations" "leveret/volume-size" $size }}
{{- if ne $current $size }}
{{- fail (printf "persistence.size cannot change from %s to %s in place; follow 'Enlarge the volumes' in docs/runbooks/kubernetes.md" $current $size) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
  annotations:
    leveret/volume-size: {{ quote $size }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # No node becomes ready alone, so pods must not wait for each other.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "leveret.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "leveret.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        {{- include "leveret.configAnnotation" . | nindent 8 }}
        checksum/definitions: {{ toJson .Values.definitions.inline | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "leveret.pod" . | nindent 6 }}
      serviceAccountName: {{ include "leveret.serviceAccountName" . | quote }}
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      {{- range $key, $value := pick .Values "affinity" "topologySpreadConstraints" "initContainers" }}
      {{- if $value }}
      {{ $key }}: {{- toYaml $value | nindent 8 }}
      {{- end }}
      {{- end }}
      {{- if and (not .Values.affinity) (ne .Values.antiAffinity "none") }}
      {{- $labels := include "leveret.selector" . | fromYaml }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $labels) }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
          {{- end }}
      {{- end }}
      containers:
        - name: leveret
          {{- include "leveret.container" . | nindent 10 }}
          command:
            - sh
            - -c
            - |
              rm -f /dev/shm/maintenance
              case ,$MAINTENANCE, in *,all,* | *,"${LEVERET_NODE__NAME##*-}",*)
                echo "maintenance mode: the node is not started"
                touch /dev/shm/maintenance
                trap exit TERM
                sleep infinity & wait
              esac

              # Applies a changed password of the Secret. The last one is remembered on the volume,
              # so that a restart neither misses a change nor reverts one that was made elsewhere.
              password=/etc/leveret-auth/password applied=/var/lib/leveret/password.sha256
              [ -s $applied ] || (umask 007 && sha256sum $password >$applied)
              while sleep 5; do
                sum=$(sha256sum $password)
                [ "$sum" != "$(cat $applied)" ] || continue
                leveretctl change_password {{ squote .Values.auth.username }} <$password && echo "$sum" >$applied || sleep 25
              done &

              # A node advertises its own entry, which the list lacks after `kubectl scale`.
              self=$LEVERET_NODE__NAME@$LEVERET_NODE__NAME.{{ include "leveret.domain" . }}:25672
              case ,$LEVERET_CLUSTER__PEERS, in
                *,"$self",*) ;;
                *) LEVERET_CLUSTER__PEERS=$LEVERET_CLUSTER__PEERS,$self ;;
              esac
              {{- include "leveret.acceptedSecret" . | nindent 14 }}
              exec leveret
          env:
            - name: LEVERET_NODE__NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: LEVERET_CLUSTER__PEERS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: peers}
            - name: MAINTENANCE
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: maintenance, optional: true}
            {{- include "leveret.nodeEnv" . | nindent 12 }}
          ports:
            {{- range $listener, $port := include "leveret.ports" . | fromYaml }}
            - {name: {{ $listener }}, containerPort: {{ $port }}}
            {{- end }}
          # `ping` succeeds while the node waits for a majority, when a restart would not help.
          startupProbe:
            exec: {command: [sh, -c, test -e /dev/shm/maintenance || exec leveretctl -q ping]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 360
          livenessProbe:
            exec: {command: [sh, -c, test -e /dev/shm/maintenance || exec leveretctl -q ping]}
            periodSeconds: 30
            timeoutSeconds: 20
            failureThreshold: 4
          readinessProbe:
            exec: {command: [leveretctl, -q, check_running]}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            # The pod stops even if the wait fails, so drain in any case. A restart ends the drain.
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    [ ! -e /dev/shm/maintenance ] || exit 0
                    leveretctl --timeout {{ sub (int .Values.terminationGracePeriodSeconds) 90 }} await_online_quorum_plus_one
                    status=$?
                    leveretctl --timeout 60 drain && exit $status
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts: {{- include "leveret.nodeMounts" . | nindent 12 }}
        {{- with .Values.extraContainers }}{{ toYaml . | nindent 8 }}{{ end }}
      volumes:
        {{- include "leveret.configVolume" . | nindent 8 }}
        {{- range $volume, $secret := include "leveret.secrets" . | fromYaml }}
        - name: {{ $volume }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 288} # 0440
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $size }}
