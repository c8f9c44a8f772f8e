{{- if .Values.metrics.exposed }}
apiVersion: v1
kind: Service
metadata:
  name: meshwork-metrics
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: meshwork, app.kubernetes.io/component: node }
  ports: [{ name: metrics, port: {{ include "daemon-port" . }} }]
{{- end }}
{{- if .Values.metrics.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: meshwork
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  selector: { matchLabels: { app.kubernetes.io/name: meshwork, app.kubernetes.io/component: node } }
  podMetricsEndpoints:
  - path: /metrics
    relabelings:
    # The pod declares no ports, because with hostNetwork Kubernetes would reserve them as host ports.
    - { sourceLabels: [__meta_kubernetes_pod_ip], targetLabel: __address__, replacement: "${1}:{{ include "daemon-port" . }}" }
    - { sourceLabels: [__meta_kubernetes_pod_ip], regex: "(.*:.*)", targetLabel: __address__, replacement: "[${1}]:{{ include "daemon-port" . }}" }
    - { sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node }
{{- end }}
{{- if .Values.metrics.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: meshwork
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  groups:
  - name: meshwork
    rules:
    - alert: MeshworkNodeSeesOthersDead
      expr: max by (node) (meshwork_peers{state="dead"}) > 0
      for: 5m
      labels: { severity: warning }
      annotations: { summary: "{{ "{{ $labels.node }}" }} cannot reach {{ "{{ $value }}" }} peers; run `kubectl meshwork peer list`" }
    - alert: MeshworkKeptPacketsFromTravellingInClear
      expr: sum by (node) (increase(meshwork_clear_blocked_packets_total[10m])) > 0
      labels: { severity: warning }
      annotations: { summary: "{{ "{{ $labels.node }}" }} dropped packets that had no encrypted path; run `kubectl meshwork peer paths`" }
    - alert: MeshworkRefusesSecrets
      expr: sum by (node) (increase(meshwork_drops_total{reason="bad_secret"}[10m])) > 0
      labels: { severity: warning }
      annotations: { summary: "{{ "{{ $labels.node }}" }} rejected connections with the wrong mesh secret; run `kubectl meshwork peer connections`" }
    - alert: MeshworkNodeIsSilent
      expr: up{job=~".*meshwork.*"} == 0
      for: 5m
      labels: { severity: critical }
      annotations: { summary: "meshd is not responding on {{ "{{ $labels.node }}" }}; existing pods keep running, but new pods cannot start" }
{{- end }}
{{- if .Values.metrics.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshwork-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    grafana_dashboard: "1"
    {{- include "labels" . | nindent 4 }}
data:
  meshwork.json: {{ .Files.Get "dashboard.json" | toYaml | nindent 4 }}
{{- end }}
