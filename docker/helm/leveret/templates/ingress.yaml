{{- if .Values.ingress.enabled }}
{{- $host := required "ingress.enabled requires ingress.host" .Values.ingress.host }}
{{- $ports := include "leveret.clientPorts" . | fromYaml }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "leveret.name" . }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.ingress.annotations | nindent 4 }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with .Values.ingress.tlsSecret }}
  tls:
    - {hosts: [{{ quote $host }}], secretName: {{ quote . }}}
  {{- end }}
  rules:
    - host: {{ quote $host }}
      http:
        paths:
          - path: {{ get .Values.config "management.path_prefix" | default "/" | quote }}
            pathType: Prefix
            backend:
              service:
                name: {{ include "leveret.name" . }}
                port: {name: {{ ternary "http" "https" (hasKey $ports "http") }}}
{{- end }}
