# These keys are outside the pod template, so changing them restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "leveret.name" . }}
  labels: {{- include "leveret.labels" . | nindent 4 }}
data:
  peers: {{ include "leveret.peers" . | quote }}
  maintenance: {{ join "," .Values.maintenance | quote }}
