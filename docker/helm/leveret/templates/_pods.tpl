{{/* Fields of every pod. */}}
{{- define "leveret.pod" -}}
automountServiceAccountToken: false
# Service variables would start with LEVERET_, like configuration keys.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $key, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{- toYaml $value | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/* Fields of every container. */}}
{{- define "leveret.container" -}}
{{- with .Values.image -}}
image: "{{ .repository }}:{{ .tag | default $.Chart.AppVersion }}{{ with .digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* The configuration is an annotation of the pod, so a pod keeps it until it is replaced. */}}
{{- define "leveret.configAnnotation" -}}
leveret/config: |
  {{- include "leveret.config" . | trim | nindent 2 }}
{{- end }}

{{- define "leveret.configVolume" -}}
- name: config
  downwardAPI:
    items:
      - path: leveret.toml
        fieldRef: {fieldPath: "metadata.annotations['leveret/config']"}
{{- end }}

{{/* The variables and mounts that a node shares with the check of its configuration. */}}
{{- define "leveret.nodeEnv" -}}
- {name: LEVERET_CONFIG, value: /etc/leveret/leveret.toml}
{{- with .Values.extraEnv }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}

{{- define "leveret.nodeMounts" -}}
- {name: data, mountPath: /var/lib/leveret}
- {name: config, mountPath: /etc/leveret, readOnly: true}
{{- range $volume, $_ := include "leveret.secrets" . | fromYaml }}
- {name: {{ $volume }}, mountPath: /etc/leveret-{{ $volume }}, readOnly: true}
{{- end }}
{{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}

{{/* Shell commands that configure the second cluster secret, which exists only during a rotation. */}}
{{- define "leveret.acceptedSecret" -}}
accepted=/etc/leveret-auth/accepted-cluster-secret
[ ! -s $accepted ] || export LEVERET_CLUSTER__ACCEPTED_SECRET_FILE=$accepted
{{- end }}

{{- define "leveret.peers" -}}
{{- $name := include "leveret.name" . }}
{{- range until (int .Values.replicas) }}
{{- if . }},{{ end }}{{ $name }}-{{ . }}@{{ $name }}-{{ . }}.{{ include "leveret.domain" $ }}:25672
{{- end }}
{{- end }}

{{/* Shell commands that point leveretctl at the HTTP API. The Secret may lack `ca.crt`. */}}
{{- define "leveret.login" -}}
{{- $tls := .Values.tls.enabled }}
{{- $url := print (ternary "https://" "http://" $tls) (include "leveret.host" .) (ternary ":15671" ":15672" $tls) -}}
export LEVERET_URL={{ .Values.jobs.url | default (print $url (get .Values.config "management.path_prefix")) | squote }}
export LEVERET_USER={{ squote .Values.auth.username }}
# The node ignores a final line break too.
LEVERET_PASSWORD=$(printf %s "${LEVERET_PASSWORD:-}")
[ ! -s /etc/leveret-tls/ca.crt ] || export LEVERET_CA_CERT=/etc/leveret-tls/ca.crt
{{- end }}

{{- define "leveret.passwordEnv" -}}
- name: LEVERET_PASSWORD
  valueFrom:
    secretKeyRef: {name: {{ include "leveret.secretName" . | quote }}, key: password, optional: true}
{{- end }}
