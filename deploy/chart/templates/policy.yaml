{{- if include "enforces-policy" . }}
# Rules stay in force without the controller, so an update may stop the old pod first.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: meshwork-policy
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: meshwork, app.kubernetes.io/component: policy }
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxUnavailable: 10% }
  template:
    metadata:
      labels:
        app.kubernetes.io/component: policy
        {{- include "labels" . | nindent 8 }}
    spec:
      {{- include "node-pod" . | nindent 6 }}
      serviceAccountName: meshwork-policy
      {{- if ne (toString .Values.restrictedSockets) "false" }}
      initContainers:
      # In an upgrade, this pod may be replaced while the daemon is of a release without restricted sockets.
      - name: link-socket
        image: {{ include "image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-cluster, link-socket]
        {{- with .Values.logFormat }}
        env:
        - { name: MESH_CLUSTER_LOG_FORMAT, value: {{ quote . }} }
        {{- end }}
        securityContext: { {{ include "confined" . }}, capabilities: { drop: [ALL] } }
        volumeMounts: [{ name: daemon-run, mountPath: /run/meshwork }]
      {{- end }}
      containers:
      - name: policy
        image: {{ include "image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-npc]
        env:
        {{- with .Values.logFormat }}
        - { name: MESH_NPC_LOG_FORMAT, value: {{ quote . }} }
        {{- end }}
        {{- with include "api-server-env" . }}{{ nindent 8 . }}{{ end }}
        - { name: MESH_NPC_NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        {{- with .Values.policy.nodeEgress }}
        - { name: MESH_NPC_NODE_EGRESS, value: {{ quote . }} }
        {{- end }}
        {{- if ne (include "policy-port" .) "6781" }}
        - { name: MESH_NPC_METRICS_LISTEN, value: "127.0.0.1:{{ include "policy-port" . }}" }
        {{- end }}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: { type: RuntimeDefault }
          capabilities:
            drop: [ALL]
            add: [NET_ADMIN] # nftables and conntrack
        readinessProbe:
          httpGet: { path: /readyz, port: {{ include "policy-port" . }}, host: 127.0.0.1 }
          periodSeconds: 5
        livenessProbe:
          httpGet: { path: /healthz, port: {{ include "policy-port" . }}, host: 127.0.0.1 }
          initialDelaySeconds: 30
          failureThreshold: 6
        resources: {{- toYaml .Values.resources.policy | nindent 10 }}
        volumeMounts:
        - { name: cache, mountPath: /var/lib/meshwork/policy-cache }
        - { name: run, mountPath: /run/meshwork }
      volumes:
      # The last known policies. The parent directory is not mounted, because it has the mesh secret.
      - { name: cache, hostPath: { path: /var/lib/meshwork/policy-cache, type: DirectoryOrCreate } }
      # Has a socket with only the controller's routes. The full socket would export that secret.
      - { name: run, hostPath: { path: {{ include "sidecar-directory" (list . "policy") }}, type: DirectoryOrCreate } }
      {{- if ne (toString .Values.restrictedSockets) "false" }}
      - { name: daemon-run, hostPath: { path: /run/meshwork, type: DirectoryOrCreate } }
      {{- end }}
{{- end }}
