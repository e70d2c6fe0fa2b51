{{- $name := include "leveret.name" . }}
{{- $secrets := dict "auth" (include "leveret.secretName" .) }}
{{- if .Values.tls.enabled }}
  {{- $_ := set $secrets "tls" (required "tls.enabled requires tls.existingSecret" .Values.tls.existingSecret) }}
{{- end }}
{{- with include "leveret.definitionsSecretName" . }}
  {{- $_ := set $secrets "definitions" . }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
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
        checksum/config: {{ print (include "leveret.config" .) (toJson .Values.definitions.inline) | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      automountServiceAccountToken: false
      # Service variables would start with LEVERET_, like configuration keys.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- range $key, $value := pick .Values "affinity" "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" }}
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
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -c
            # A node advertises its own entry, which the list lacks after `kubectl scale`.
            - |
              self=$LEVERET_NODE__NAME@$LEVERET_NODE__NAME.{{ include "leveret.domain" . }}:25672
              case ,$LEVERET_CLUSTER__PEERS, in
                *,"$self",*) ;;
                *) LEVERET_CLUSTER__PEERS=$LEVERET_CLUSTER__PEERS,$self ;;
              esac
              exec leveret
          env:
            - name: LEVERET_CONFIG
              value: /etc/leveret/leveret.toml
            - name: LEVERET_NODE__NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: LEVERET_CLUSTER__PEERS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: peers}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            {{- range $listener, $port := include "leveret.ports" . | fromYaml }}
            - {name: {{ $listener }}, containerPort: {{ $port }}}
            {{- end }}
          # `ping` succeeds while the node waits for a majority, when a restart would not help.
          startupProbe:
            exec: {command: [leveretctl, -q, ping]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 360
          livenessProbe:
            exec: {command: [leveretctl, -q, ping]}
            periodSeconds: 30
            timeoutSeconds: 20
            failureThreshold: 4
          readinessProbe:
            exec: {command: [leveretctl, -q, check_running]}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            # The pod stops even if the wait fails, so drain in any case. A restart ends maintenance mode.
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    leveretctl --timeout {{ sub (int .Values.terminationGracePeriodSeconds) 90 }} await_online_quorum_plus_one
                    status=$?
                    leveretctl --timeout 60 drain && exit $status
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/leveret}
            - {name: config, mountPath: /etc/leveret, readOnly: true}
            {{- range $volume, $_ := $secrets }}
            - {name: {{ $volume }}, mountPath: /etc/leveret-{{ $volume }}, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- range $volume, $secret := $secrets }}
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
            storage: {{ .Values.persistence.size }}
