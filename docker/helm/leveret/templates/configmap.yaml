{{- $name := include "leveret.name" . }}
{{- $peers := list }}
{{- range until (int .Values.replicas) }}
  {{- $peers = append $peers (printf "%s-%d@%s-%d.%s:25672" $name . $name . (include "leveret.domain" $)) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
data:
  peers: {{ join "," $peers | quote }}
  leveret.toml: |
    {{- include "leveret.config" . | trim | nindent 4 }}
