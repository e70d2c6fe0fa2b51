{{- $name := include "leveret.name" . }}
{{- $auth := dict }}
{{- $definitions := dict }}
{{- if not .Values.auth.existingSecret }}
{{- $generated := dict "password" (randAlphaNum 24 | b64enc) "cluster-secret" (randAlphaNum 48 | b64enc) }}
{{- $current := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- $auth = merge (dict "password" (b64enc .Values.auth.password)) $current $generated }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and their data needs this password.
    helm.sh/resource-policy: keep
data: {{- toYaml $auth | nindent 2 }}
{{- end }}
{{- with .Values.definitions.inline }}
{{- $definitions = dict "definitions.json" (toRawJson . | b64enc) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "leveret.definitionsSecretName" $ }}
  labels: {{- include "leveret.labels" $ | nindent 4 }}
data: {{- toYaml $definitions | nindent 2 }}
{{- end }}
{{- if and .Values.check.enabled (or $auth $definitions) }}
---
# The check runs before the Secrets above are applied, so it reads this copy.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-check
  labels: {{- include "leveret.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data: {{- merge dict $auth $definitions | toYaml | nindent 2 }}
{{- end }}
