{{- if .Values.metrics.serviceMonitor.enabled }}
{{- if not .Values.metrics.enabled }}{{ fail "metrics.serviceMonitor.enabled requires metrics.enabled" }}{{ end }}
{{- /* The alert rules select jobs by suffix and treat each job as one cluster. */}}
{{- $job := print (include "leveret.name" . | trimSuffix "-leveret") "-leveret" }}
{{- if eq (include "leveret.name" .) "leveret" }}{{ $job = "leveret" }}{{ end }}
{{- $own := .Values.metrics.serviceMonitor.existingSecret }}
{{- $user := $own | default (print (include "leveret.name" .) "-scrape") }}
{{- if and .Values.metrics.serviceMonitor.perQueue (not $own) }}
# A ServiceMonitor takes even the user's name from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $user }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
data:
  username: {{ b64enc .Values.auth.username | quote }}
---
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "leveret.name" . }}
  labels:
    {{- include "leveret.labels" . | nindent 4 }}
    {{- with .Values.metrics.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "leveret.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: metrics
      interval: {{ .Values.metrics.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $job }}}
    {{- if .Values.metrics.serviceMonitor.perQueue }}
    - port: metrics
      path: /metrics/detailed
      basicAuth:
        username: {name: {{ quote $user }}, key: username}
        password: {name: {{ $own | default (include "leveret.secretName" .) | quote }}, key: password}
      params:
        family: [queue_coarse_metrics, queue_consumer_count]
      interval: {{ .Values.metrics.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $job }}-queues}
    {{- end }}
{{- end }}
