{{- define "image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{- define "labels" -}}
app.kubernetes.io/name: meshwork
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end -}}

{{- /* Pod settings shared by both DaemonSets, which must run on every node before other pods. */ -}}
{{- define "node-pod" -}}
hostNetwork: true
priorityClassName: system-node-critical
enableServiceLinks: false
terminationGracePeriodSeconds: 10
tolerations: [{ operator: Exists }]
nodeSelector: { kubernetes.io/os: linux }
# SELinux denies ordinary containers access to host resources.
securityContext: { seLinuxOptions: { type: spc_t, level: s0 } }
{{- end -}}

{{- define "daemon-port" -}}{{ .Values.metrics.daemonPort | default 6782 }}{{- end -}}
{{- define "policy-port" -}}{{ .Values.metrics.policyPort | default 6781 }}{{- end -}}
