{{- $name := include "leveret.name" . }}
{{- if and (or .Values.backup.schedule .Values.backup.reader) (not .Values.backup.volume) }}
{{- fail "backup.schedule and backup.reader require backup.volume" }}
{{- end }}
{{- $volume := merge (dict "name" "backups") .Values.backup.volume }}
{{- $labels := merge (include "leveret.jobSelector" . | fromYaml) .Values.jobs.podLabels }}
{{- if .Values.backup.schedule }}
apiVersion: batch/v1
kind: CronJob
metadata:
  # The name of a CronJob has at most 52 characters.
  name: {{ trunc 45 $name }}-backup
  labels: {{- include "leveret.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        metadata:
          labels: {{- toYaml $labels | nindent 12 }}
          annotations: {{- toYaml .Values.jobs.podAnnotations | nindent 12 }}
        spec:
          {{- include "leveret.pod" . | nindent 10 }}
          serviceAccountName: {{ include "leveret.serviceAccountName" . | quote }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "leveret.container" . | nindent 14 }}
              workingDir: /backups
              command:
                - bash
                - -euc
                - |
                  {{- include "leveret.login" . | nindent 18 }}
                  # A job that was created by hand can overlap a scheduled one.
                  exec 9>>.{{ $name }}.lock
                  flock 9
                  # Only a verified file gets its final name, and only then are older ones deleted.
                  file={{ $name }}_$(date -u +%Y%m%dT%H%M%SZ).backup scratch=.{{ $name }}.partial
                  rm -rf $scratch
                  mkdir $scratch
                  leveretctl backup $scratch/new
                  leveretctl restore --verify-only $scratch/new
                  mv $scratch/new "$file"
                  sync .
                  ls {{ $name }}_*.backup | head -n -{{ int .Values.backup.keep }} | xargs -r rm -v
              env: {{- include "leveret.passwordEnv" . | nindent 16 }}
              resources: {{- toYaml .Values.jobs.resources | nindent 16 }}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                {{- if .Values.tls.enabled }}
                - {name: tls, mountPath: /etc/leveret-tls, readOnly: true}
                {{- end }}
          volumes:
            - {{ toJson $volume }}
            {{- if .Values.tls.enabled }}
            - name: tls
              secret: {secretName: {{ quote .Values.tls.existingSecret }}, items: [{key: ca.crt, path: ca.crt}], optional: true}
            {{- end }}
{{- end }}
{{- if .Values.backup.reader }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-backups
  labels: {{- toYaml $labels | nindent 4 }}
  annotations: {{- toYaml .Values.jobs.podAnnotations | nindent 4 }}
spec:
  {{- include "leveret.pod" . | nindent 2 }}
  serviceAccountName: {{ include "leveret.serviceAccountName" . | quote }}
  terminationGracePeriodSeconds: 1
  containers:
    - name: reader
      {{- include "leveret.container" . | nindent 6 }}
      workingDir: /backups
      command: [sleep, infinity]
      resources: {{- toYaml .Values.jobs.resources | nindent 8 }}
      volumeMounts:
        - {name: backups, mountPath: /backups, readOnly: true}
  volumes:
    - {{ toJson $volume }}
{{- end }}
