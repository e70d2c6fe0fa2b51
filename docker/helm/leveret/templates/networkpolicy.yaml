{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "leveret.name" . }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "leveret.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 25672}]
      from:
        - podSelector:
            matchLabels: {{- include "leveret.selector" . | nindent 14 }}
    - ports:
        {{- range include "leveret.clientPorts" . | fromYaml }}
        - port: {{ . }}
        {{- end }}
      from:
        - podSelector:
            matchLabels: {{- include "leveret.jobSelector" . | nindent 14 }}
        {{- with .Values.networkPolicy.clients }}{{ toYaml . | nindent 8 }}{{ end }}
    {{- with .Values.networkPolicy.metrics }}
    - ports: [{port: 15692}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
