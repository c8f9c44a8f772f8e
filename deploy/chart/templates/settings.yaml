# The mesh secret, written by the first node. Helm keeps it on uninstall, because nodes keep their state.
# To join an existing mesh, set the key `join` to the output of `kubectl meshwork token create` before the first node starts.
# The key is omitted when empty, so that reapplying this manifest does not clear it.
apiVersion: v1
kind: Secret
metadata:
  name: meshwork
  namespace: {{ .Release.Namespace }}
  annotations: {{- include "kept" . | nindent 4 }}
  labels: {{- include "labels" . | nindent 4 }}
{{- with .Values.join }}
stringData: { join: {{ . | quote }} }
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshwork-ring
  namespace: {{ .Release.Namespace }}
  annotations: {{- include "kept" . | nindent 4 }}
  labels: {{- include "labels" . | nindent 4 }}
---
# The addresses that StatefulSet pods keep, written by the nodes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshwork-addresses
  namespace: {{ .Release.Namespace }}
  annotations: {{- include "kept" . | nindent 4 }}
  labels: {{- include "labels" . | nindent 4 }}
---
# Environment variables for meshd (see `meshd --help`). After editing them by hand, run `kubectl rollout restart ds/meshwork`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshwork
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
{{- with .Values.settings }}
data:
  {{- range $name, $value := . }}
  {{ $name }}: {{ $value | quote }}
  {{- end }}
{{- end }}
