{{- $name := include "leveret.name" . }}
{{- if not .Values.auth.existingSecret }}
{{- $current := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and their data needs this password.
    helm.sh/resource-policy: keep
data:
  password: {{ .Values.auth.password | b64enc | default (get $current "password") | default (randAlphaNum 24 | b64enc) | quote }}
  cluster-secret: {{ get $current "cluster-secret" | default (randAlphaNum 48 | b64enc) | quote }}
{{- end }}
{{- with .Values.definitions.inline }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "leveret.definitionsSecretName" $ }}
  labels: {{- include "leveret.labels" $ | nindent 4 }}
data:
  definitions.json: {{ toRawJson . | b64enc | quote }}
{{- end }}
