{{- if .Values.metrics.serviceMonitor.enabled }}
{{- if not .Values.metrics.enabled }}{{ fail "metrics.serviceMonitor.enabled requires metrics.enabled" }}{{ end }}
{{- /* The alert rules select jobs by suffix and treat each job as one cluster. */}}
{{- $job := print (include "leveret.name" . | trimSuffix "-leveret") "-leveret" }}
{{- if eq (include "leveret.name" .) "leveret" }}{{ $job = "leveret" }}{{ end }}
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
      params:
        family: [queue_coarse_metrics, queue_consumer_count]
      interval: {{ .Values.metrics.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $job }}-queues}
    {{- end }}
{{- end }}
