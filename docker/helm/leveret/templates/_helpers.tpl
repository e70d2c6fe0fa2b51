{{/* Kubernetes appends 11 characters to a StatefulSet's name in a label of at most 63. */}}
{{- define "leveret.name" -}}
{{- $app := include "leveret.app" . }}
{{- $default := ternary .Release.Name (print .Release.Name "-" $app) (contains $app .Release.Name) }}
{{- .Values.fullnameOverride | default $default | trunc 51 | trimSuffix "-" -}}
{{- end }}

{{- define "leveret.app" -}}
{{ .Values.nameOverride | default "leveret" }}
{{- end }}

{{- define "leveret.selector" -}}
app.kubernetes.io/name: {{ include "leveret.app" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The pods that run no node. The services and the disruption budget must not select them. */}}
{{- define "leveret.jobSelector" -}}
app.kubernetes.io/name: {{ include "leveret.app" . }}-job
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "leveret.labels" -}}
{{ include "leveret.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "leveret.domain" -}}
{{ include "leveret.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "leveret.host" -}}
{{ include "leveret.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* Empty for the namespace's default account. */}}
{{- define "leveret.serviceAccountName" -}}
{{ .Values.serviceAccount.name | default (ternary (include "leveret.name" .) "" .Values.serviceAccount.create) }}
{{- end }}

{{- define "leveret.secretName" -}}
{{ .Values.auth.existingSecret | default (include "leveret.name" .) }}
{{- end }}

{{/* Empty without definitions. */}}
{{- define "leveret.definitionsSecretName" -}}
{{- if and .Values.definitions.inline .Values.definitions.existingSecret -}}
{{ fail "set only one of definitions.inline and definitions.existingSecret" }}
{{- else if .Values.definitions.inline -}}
{{ include "leveret.name" . }}-definitions
{{- else -}}
{{ .Values.definitions.existingSecret }}
{{- end -}}
{{- end }}

{{/* The Secrets that a node mounts at /etc/leveret-KEY. */}}
{{- define "leveret.secrets" -}}
auth: {{ include "leveret.secretName" . | quote }}
{{- if .Values.tls.enabled }}
tls: {{ required "tls.enabled requires tls.existingSecret" .Values.tls.existingSecret | quote }}
{{- end }}
{{- with include "leveret.definitionsSecretName" . }}
definitions: {{ quote . }}
{{- end }}
{{- end }}

{{/* The ports for clients, by the name of their listener. A port's name cannot have underscores. */}}
{{- define "leveret.clientPorts" -}}
{{- $plain := dict "amqp" 5672 "http" 15672 "mqtt" 1883 "webMqtt" 15675 "stomp" 61613 "webStomp" 15674 }}
{{- $tls := dict "amqp" 5671 "http" 15671 "mqtt" 8883 "webMqtt" 15676 "stomp" 61614 "webStomp" 15673 }}
{{- range $name, $enabled := merge (dict "amqp" true "http" true) (.Values.protocols | default dict) }}
{{- if and $enabled (or (not $.Values.tls.enabled) $.Values.tls.allowPlaintext) }}
{{ kebabcase $name }}: {{ get $plain $name }}
{{- end }}
{{- if and $enabled $.Values.tls.enabled }}
{{ kebabcase $name }}s: {{ get $tls $name }}
{{- end }}
{{- end }}
{{- end }}

{{/* The ports of the headless service, by the name of their listener. */}}
{{- define "leveret.nodePorts" -}}
peer: 25672
{{- if .Values.metrics.enabled }}
metrics: 15692
{{- end }}
{{- end }}

{{- define "leveret.ports" -}}
{{ include "leveret.nodePorts" . }}
{{ include "leveret.clientPorts" . }}
{{- end }}

{{/* leveret.toml. It does not depend on the number of replicas, so scaling restarts no pod. */}}
{{- define "leveret.config" -}}
{{- $config := dict
  "data_dir" "/var/lib/leveret/data"
  "cluster.name" (include "leveret.name" .)
  "cluster.secret_file" "/etc/leveret-auth/cluster-secret"
  "default_user" .Values.auth.username
  "default_pass_file" "/etc/leveret-auth/password"
  "listeners.amqp" "none"
  "listeners.http" "none"
  "listeners.metrics" "none"
  "mqtt.durable_queue_type" "quorum"
}}
{{- range $name, $port := include "leveret.ports" . | fromYaml }}
  {{- $_ := set $config (print "listeners." (replace "-" "_" $name)) (print (eq $.Values.ipFamily "IPv6" | ternary "[::]:" "0.0.0.0:") $port) }}
{{- end }}
{{- if .Values.tls.enabled }}
  {{- range list "tls" "management.tls" }}
    {{- $_ := set $config (print . ".certificate") "/etc/leveret-tls/tls.crt" }}
    {{- $_ := set $config (print . ".key") "/etc/leveret-tls/tls.key" }}
  {{- end }}
  {{- if ne .Values.tls.verify "none" }}
    {{- $_ := set $config "tls.verify" .Values.tls.verify }}
    {{- $_ := set $config "tls.ca" "/etc/leveret-tls/ca.crt" }}
  {{- end }}
{{- end }}
{{- if include "leveret.definitionsSecretName" . }}
  {{- $_ := set $config "definitions.path" "/etc/leveret-definitions/definitions.json" }}
{{- end }}
{{- range $key, $value := .Values.config }}
  {{- $_ := set $config $key $value }}
{{- end }}
{{- range $key, $value := $config }}
{{ $key }} = {{ toRawJson $value }}
{{- end }}
{{- end }}
