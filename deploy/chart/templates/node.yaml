{{- if and (include "is-add-on" .) (or .Values.nodeEncryption .Values.nativeRouting .Values.advertiseRoutes .Values.acceptRoutes (.Values.serviceProxy).enabled (.Values.bgp).peers) }}
{{- fail "cni.enabled=false cannot be combined with nodeEncryption, nativeRouting, advertiseRoutes, acceptRoutes, serviceProxy or bgp" }}
{{- end -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: meshwork
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: meshwork, app.kubernetes.io/component: node }
  # The new daemon takes over live traffic, so it must start before the old one stops.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: { maxSurge: 10%, maxUnavailable: 0 }
  template:
    metadata:
      labels:
        app.kubernetes.io/component: node
        {{- include "labels" . | nindent 8 }}
      {{- with .Values.settings }}
      # meshd reads the ConfigMap only when it starts, so a change must replace the pods.
      annotations: { meshwork/settings-checksum: {{ toJson . | sha256sum | quote }} }
      {{- end }}
    spec:
      {{- include "node-pod" . | nindent 6 }}
      serviceAccountName: meshwork
      # A node without room for two of these pods labels itself. There the new pod waits for the old one to end, and evicts nothing.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: meshwork/full-node
            labelSelector:
              matchLabels: { app.kubernetes.io/name: meshwork, app.kubernetes.io/component: node }
      initContainers:
      # Writes the mesh secret and daemon settings, and installs the CNI plugins.
      - name: prepare
        image: {{ include "image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-cluster, prepare]
        env:
        {{- with .Values.logFormat }}
        - { name: MESH_CLUSTER_LOG_FORMAT, value: {{ quote . }} }
        {{- end }}
        {{- with include "api-server-env" . }}{{ nindent 8 . }}{{ end }}
        - { name: MESH_CLUSTER_NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        - { name: MESH_CLUSTER_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
        - { name: MESH_CLUSTER_NAMESPACE_ACCESS, valueFrom: { configMapKeyRef: { name: meshwork, key: MESH_CLUSTER_NAMESPACE_ACCESS, optional: true } } }
        - { name: MESHD_MIGRATE_FROM, valueFrom: { configMapKeyRef: { name: meshwork, key: MESHD_MIGRATE_FROM, optional: true } } }
        {{- if include "is-add-on" . }}
        - { name: MESH_CLUSTER_ADD_ON, value: "true" }
        {{- end }}
        {{- if include "is-locked" . }}
        - { name: MESH_CLUSTER_LOCKED, value: "true" }
        {{- else if .Values.imports }}
        - { name: MESH_CLUSTER_IMPORTS, value: "true" }
        {{- end }}
        {{- with (.Values.tcpFallback).proxySecret }}
        # For redeeming a join token.
        - { name: MESHD_TCP_PROXY, valueFrom: { secretKeyRef: { name: {{ quote . }}, key: url } } }
        {{- end }}
        # On some distributions, root does not own the CNI plugin directory.
        securityContext: &files { {{ include "confined" . }}, capabilities: { drop: [ALL], add: [DAC_OVERRIDE] } }
        volumeMounts:
        - { name: state, mountPath: /var/lib/meshwork }
        - { name: run, mountPath: /run/meshwork }
        - { name: plugins, mountPath: /opt/cni/bin }
      {{- if not (include "enforces-policy" .) }}
      # Removes the rules and the cache left from when policy enforcement was enabled.
      - name: without-policies
        image: {{ include "image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-npc, --purge]
        {{- with .Values.logFormat }}
        env:
        - { name: MESH_NPC_LOG_FORMAT, value: {{ quote . }} }
        {{- end }}
        securityContext: { {{ include "confined" . }}, capabilities: { drop: [ALL], add: [NET_ADMIN] } }
        volumeMounts: [{ name: policy-cache, mountPath: /var/lib/meshwork/policy-cache }]
      {{- end }}
      containers:
      - name: meshd
        image: {{ include "image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/meshd, --takeover=if-any]
        envFrom: [{ configMapRef: { name: meshwork } }]
        env:
        {{- with include "api-server-env" . }}{{ nindent 8 . }}{{ end }}
        - { name: MESH_CLUSTER_NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        - { name: MESH_CLUSTER_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
        - { name: MESHD_CONFIG, value: /run/meshwork/node.toml }
        - { name: MESHD_IPAM_ELECT, value: /bin/mesh-elect }
        {{- with .Values.nodeEncryption }}
        - { name: MESHD_NODE_ENCRYPTION, value: {{ quote . }} }
        {{- end }}
        {{- with .Values.nativeRouting }}
        - { name: MESHD_NATIVE_ROUTING, value: {{ quote . }} }
        {{- end }}
        {{- with .Values.advertiseRoutes }}
        - { name: MESHD_ADVERTISE_ROUTE, value: {{ join "," . | quote }} }
        - { name: MESHD_ROUTE_SITE, value: {{ $.Values.routeSite | default "cluster" | quote }} }
        {{- end }}
        {{- with .Values.routeKeepSource }}
        - { name: MESHD_ROUTE_KEEP_SOURCE, value: {{ quote . }} }
        {{- end }}
        {{- with .Values.acceptRoutes }}
        - { name: MESHD_ACCEPT_ROUTE, value: {{ join "," . | quote }} }
        {{- end }}
        {{- with (.Values.tcpFallback).port }}
        - { name: MESHD_TCP_LISTEN, value: {{ quote . }} }
        {{- end }}
        {{- with (.Values.tcpFallback).proxySecret }}
        - { name: MESHD_TCP_PROXY, valueFrom: { secretKeyRef: { name: {{ quote . }}, key: url } } }
        {{- end }}
        {{- if (.Values.serviceProxy).enabled }}
        - { name: MESHD_SERVICE_PROXY, value: "true" }
        {{- with .Values.serviceProxy.nodePortAddresses }}
        - { name: MESHD_NODE_PORT_ADDRESS, value: {{ join "," . | quote }} }
        {{- end }}
        {{- if hasKey .Values.serviceProxy "healthPort" }}
        - { name: MESHD_SERVICE_PROXY_HEALTH_PORT, value: {{ quote .Values.serviceProxy.healthPort }} }
        {{- end }}
        {{- end }}
        {{- if (.Values.bgp).peers }}
        {{- include "bgp-variables" .Values.bgp | trim | nindent 8 }}
        {{- end }}
        {{- with .Values.ipamRecovery }}
        - { name: MESHD_IPAM_RECOVERY, value: {{ quote . }} }
        {{- end }}
        {{- with .Values.logFormat }}
        - { name: MESHD_LOG_FORMAT, value: {{ quote . }} }
        - { name: MESH_CLUSTER_LOG_FORMAT, value: {{ quote . }} }
        {{- end }}
        {{- if .Values.metrics.exposed }}
        - { name: HOST, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
        - { name: MESHD_METRICS_LISTEN, value: "$(HOST){{ if ne (include "daemon-port" .) "6782" }}:{{ include "daemon-port" . }}{{ end }}" }
        {{- else if ne (include "daemon-port" .) "6782" }}
        - { name: MESHD_METRICS_LISTEN, value: "127.0.0.1:{{ include "daemon-port" . }}" }
        {{- end }}
        {{- if ne (include "policy-port" .) "6781" }}
        - { name: MESH_NPC_METRICS_LISTEN, value: "127.0.0.1:{{ include "policy-port" . }}" }
        {{- end }}
        {{- if not (include "enforces-policy" .) }}
        - { name: MESHD_POLICY_WAIT, value: none }
        {{- end }}
        securityContext:
          {{- if .Values.privileged }}
          # Kubernetes rejects this beside allowPrivilegeEscalation: false, and runtimes then apply no seccomp profile.
          privileged: true
          {{- else }}
          allowPrivilegeEscalation: false
          {{- end }}
          readOnlyRootFilesystem: true
          seccompProfile: { type: RuntimeDefault }
          capabilities:
            drop: [ALL]
            add:
            - NET_ADMIN        # devices, routes and firewall of the node
            - NET_RAW          # VXLAN path probes
            - NET_BROADCAST    # notifications of MAC changes inside pods
            - NET_BIND_SERVICE # port 53, and the TCP fallback on 443
            - BPF              # the flow cache
        lifecycle:
          # A node that is being deleted hands over its address blocks. A rebooting node keeps them.
          preStop: { exec: { command: [/bin/mesh-cluster, leave] } }
        readinessProbe:
          # The old daemon answers this probe until the takeover completes. minReadySeconds is not used, because with it
          # Kubernetes 1.34 may never terminate the old pod.
          initialDelaySeconds: 10
          httpGet: { path: /readyz, port: {{ include "daemon-port" . }}{{ if not .Values.metrics.exposed }}, host: 127.0.0.1{{ end }} }
          periodSeconds: 5
        livenessProbe:
          httpGet: { path: /healthz, port: {{ include "daemon-port" . }}{{ if not .Values.metrics.exposed }}, host: 127.0.0.1{{ end }} }
          initialDelaySeconds: 30
          failureThreshold: 6
        resources: {{- toYaml .Values.resources.daemon | nindent 10 }}
        volumeMounts:
        - { name: state, mountPath: /var/lib/meshwork }
        - { name: run, mountPath: /run/meshwork }
        - { name: xtables-lock, mountPath: /run/xtables.lock }
        - { name: tun, mountPath: /dev/net/tun }
        - { name: settings, mountPath: /host/proc/sys/net }
        {{- if (.Values.bgp).passwordSecret }}
        - { name: bgp-passwords, mountPath: /etc/meshwork/bgp, readOnly: true }
        {{- end }}
        # Pod network namespaces, to detect deleted pods.
        - { name: namespaces, mountPath: /run/netns, mountPropagation: HostToContainer, readOnly: true }
      # Adds and removes peers as Nodes change, and installs the CNI configuration once meshd is ready.
      - name: cluster
        image: {{ include "image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-cluster, follow]
        env:
        {{- with .Values.logFormat }}
        - { name: MESH_CLUSTER_LOG_FORMAT, value: {{ quote . }} }
        {{- end }}
        {{- with include "api-server-env" . }}{{ nindent 8 . }}{{ end }}
        - { name: MESH_CLUSTER_NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        - { name: MESH_CLUSTER_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
        - { name: MESHD_MIGRATE_FROM, valueFrom: { configMapKeyRef: { name: meshwork, key: MESHD_MIGRATE_FROM, optional: true } } }
        - { name: MESH_CLUSTER_CACHE_DIR, value: /var/lib/meshwork/namespace-cache }
        - { name: MESH_CLUSTER_COPIES_DIR, value: /var/lib/meshwork/object-copies }
        {{- if include "is-add-on" . }}
        - { name: MESH_CLUSTER_ADD_ON, value: "true" }
        {{- end }}
        {{- if include "is-locked" . }}
        - { name: MESH_CLUSTER_LOCKED, value: "true" }
        {{- else if .Values.imports }}
        - { name: MESH_CLUSTER_IMPORTS, value: "true" }
        {{- end }}
        securityContext: *files
        resources: {{- toYaml .Values.resources.cluster | nindent 10 }}
        volumeMounts:
        - { name: run, mountPath: /run/meshwork }
        - { name: plugins, mountPath: /opt/cni/bin, readOnly: true }
        {{- if not (include "is-add-on" .) }}
        - { name: networks, mountPath: /etc/cni/net.d }
        {{- end }}
        - { name: namespace-cache, mountPath: /var/lib/meshwork/namespace-cache }
        - { name: object-copies, mountPath: /var/lib/meshwork/object-copies }
      {{- if (.Values.aws).routeTables }}
      # Keeps this node's routes in the VPC's route tables.
      - name: aws
        image: {{ include "image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-aws]
        {{- with .Values.aws.credentialsSecret }}
        envFrom: [{ secretRef: { name: {{ quote . }} } }]
        {{- end }}
        env:
        - { name: MESH_AWS_ROUTE_TABLE, value: {{ join "," .Values.aws.routeTables | quote }} }
        {{- range .Values.aws.routeTables }}
        {{- if not (regexMatch "^rtb-[0-9a-f]{8,32}$" (toString . | trim | lower)) }}
        {{- fail (printf "aws.routeTables: %v is not an ID such as rtb-0123456789abcdef0" .) }}
        {{- end }}
        {{- end }}
        {{- with .Values.aws.nodeSubnets }}
        - { name: MESH_AWS_NODE_SUBNET, value: {{ join "," . | quote }} }
        {{- end }}
        {{- with .Values.aws.maxRoutes }}
        - { name: MESH_AWS_MAX_ROUTES, value: {{ quote . }} }
        {{- end }}
        {{- with .Values.aws.withdraw }}
        - { name: MESH_AWS_WITHDRAW, value: {{ quote . }} }
        {{- end }}
        {{- with .Values.logFormat }}
        - { name: MESH_AWS_LOG_FORMAT, value: {{ quote . }} }
        {{- end }}
        {{- range $name, $value := .Values.aws.settings }}
        - { name: {{ quote $name }}, value: {{ quote $value }} }
        {{- end }}
        securityContext: { {{ include "confined" . }}, capabilities: { drop: [ALL] } }
        resources: {{- toYaml (.Values.resources.aws | default dict) | nindent 10 }}
        volumeMounts:
        - { name: aws-run, mountPath: /run/meshwork }
        - { name: aws, mountPath: /var/lib/meshwork/aws }
        # Keeps out the pod's token, with which it could read the mesh secret from the API server.
        - { name: no-token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      {{- end }}
      volumes:
      {{- if (.Values.aws).routeTables }}
      - { name: aws, hostPath: { path: /var/lib/meshwork/aws, type: DirectoryOrCreate } }
      - { name: aws-run, hostPath: { path: {{ include "sidecar-directory" (list . "aws") }}, type: DirectoryOrCreate } }
      - { name: no-token, emptyDir: {} }
      {{- end }}
      {{- if not (include "enforces-policy" .) }}
      - { name: policy-cache, hostPath: { path: /var/lib/meshwork/policy-cache, type: DirectoryOrCreate } }
      {{- end }}
      - { name: state, hostPath: { path: /var/lib/meshwork, type: DirectoryOrCreate } }
      - { name: namespace-cache, hostPath: { path: /var/lib/meshwork/namespace-cache, type: DirectoryOrCreate } }
      - { name: object-copies, hostPath: { path: /var/lib/meshwork/object-copies, type: DirectoryOrCreate } }
      - { name: run, hostPath: { path: /run/meshwork, type: DirectoryOrCreate } }
      - { name: plugins, hostPath: { path: {{ (.Values.cni).binDir | default "/opt/cni/bin" | quote }}, type: DirectoryOrCreate } }
      {{- if not (include "is-add-on" .) }}
      - { name: networks, hostPath: { path: {{ (.Values.cni).confDir | default "/etc/cni/net.d" | quote }}, type: DirectoryOrCreate } }
      {{- end }}
      - { name: xtables-lock, hostPath: { path: /run/xtables.lock, type: FileOrCreate } }
      - { name: tun, hostPath: { path: /dev/net/tun, type: CharDevice } }
      - { name: settings, hostPath: { path: /proc/sys/net, type: Directory } }
      - { name: namespaces, hostPath: { path: /run/netns, type: DirectoryOrCreate } }
      {{- with (.Values.bgp).passwordSecret }}
      # Optional, so that a missing Secret fails the sessions and not the pod network.
      - { name: bgp-passwords, secret: { secretName: {{ quote . }}, defaultMode: 0400, optional: true } }
      {{- end }}
