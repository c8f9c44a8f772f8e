# Made from chart/ by scripts/manifest: change it there.
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: meshwork
  namespace: kube-system
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: meshwork-policy
  namespace: kube-system
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
---
# The mesh secret, written by the first node. Helm keeps it on uninstall, because nodes keep their state.
# To join an existing mesh, set the key `join` to the output of `kubectl meshwork token create` before the first node starts.
# The key is omitted when empty, so that reapplying this manifest does not clear it.
apiVersion: v1
kind: Secret
metadata:
  name: meshwork
  namespace: kube-system
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshwork-ring
  namespace: kube-system
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
---
# The addresses that StatefulSet pods keep, written by the nodes.
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshwork-addresses
  namespace: kube-system
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
---
# Environment variables for meshd (see `meshd --help`). After editing them by hand, run `kubectl rollout restart ds/meshwork`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshwork
  namespace: kube-system
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshwork
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
rules:
# Discover peers and detect deleted nodes.
- { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
# Set the NetworkUnavailable condition and the label meshwork/full-node, and publish events.
- { apiGroups: [""], resources: [nodes/status], verbs: [patch] }
- { apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch] }
# Attach an event to a pod that lost its address.
- { apiGroups: [""], resources: [pods], verbs: [get] }
# Read the annotations of this node's pods, and release the kept addresses of StatefulSets.
- { apiGroups: [""], resources: [pods], verbs: [list, watch] }
- { apiGroups: [apps], resources: [statefulsets], verbs: [get] }
# Identify the cluster by this namespace's UID.
- { apiGroups: [""], resources: [namespaces], resourceNames: [kube-system], verbs: [get] }
# Serve cluster DNS, run the service proxy, and read the annotations of Namespaces.
- { apiGroups: [""], resources: [namespaces, services], verbs: [list, watch] }
- { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
# Read ServiceExports and update their status.
- { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports], verbs: [list, watch] }
- { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports/status], verbs: [patch] }
# Notice when that API is installed, without polling.
- { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [list, watch] }
# Check that pod addresses do not overlap the Service CIDRs.
- { apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list] }
# Warn if the admission policy is missing. Without this rule, nodes do not warn.
- apiGroups: [admissionregistration.k8s.io]
  resources: [validatingadmissionpolicies, validatingadmissionpolicybindings]
  resourceNames: [meshwork]
  verbs: [list]
# Adopt the cluster's pod CIDR.
- { apiGroups: [""], resources: [configmaps], resourceNames: [kube-proxy, kubeadm-config], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshwork-policy
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
rules:
- { apiGroups: [""], resources: [namespaces, nodes, pods], verbs: [list, watch] }
- { apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch] }
- { apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch] }
- { apiGroups: [policy.networking.k8s.io], resources: [adminnetworkpolicies, baselineadminnetworkpolicies], verbs: [list, watch] }
# Notice when a policy kind is installed, without polling.
- { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [list, watch] }
# Only to warn that these are not enforced.
- { apiGroups: [crd.projectcalico.org, projectcalico.org], resources: [networkpolicies, globalnetworkpolicies], verbs: [list] }
- { apiGroups: [cilium.io], resources: [ciliumnetworkpolicies, ciliumclusterwidenetworkpolicies], verbs: [list] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meshwork
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meshwork }
subjects: [{ kind: ServiceAccount, name: meshwork, namespace: kube-system }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meshwork-policy
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meshwork-policy }
subjects: [{ kind: ServiceAccount, name: meshwork-policy, namespace: kube-system }]
---
# Access to the mesh secret, the IPAM ring entry and kept addresses. With names, `create` allows only
# restoring that object. For the Secret it is safe only under the admission policy, which therefore grants it.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: meshwork
  namespace: kube-system
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
rules:
- { apiGroups: [""], resources: [secrets], resourceNames: [meshwork], verbs: [get, list, watch, update] }
- { apiGroups: [""], resources: [configmaps], resourceNames: [meshwork-ring], verbs: [get, list, watch, update, patch, create] }
- { apiGroups: [""], resources: [configmaps], resourceNames: [meshwork-addresses], verbs: [get, list, watch, update, patch, create] }
- { apiGroups: [""], resources: [configmaps], resourceNames: [meshwork], verbs: [get, list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: meshwork
  namespace: kube-system
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: meshwork }
subjects: [{ kind: ServiceAccount, name: meshwork, namespace: kube-system }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: meshwork
  namespace: kube-system
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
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
        app.kubernetes.io/name: meshwork
        app.kubernetes.io/version: "0.1.0"
    spec:
      hostNetwork: true
      priorityClassName: system-node-critical
      enableServiceLinks: false
      terminationGracePeriodSeconds: 10
      tolerations: [{ operator: Exists }]
      nodeSelector: { kubernetes.io/os: linux }
      # SELinux denies ordinary containers access to host resources.
      securityContext: { seLinuxOptions: { type: spc_t, level: s0 } }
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
        image: ghcr.io/meshwork/meshwork:0.1.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-cluster, prepare]
        env:
        - { name: MESH_CLUSTER_NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        - { name: MESH_CLUSTER_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
        - { name: MESH_CLUSTER_NAMESPACE_ACCESS, valueFrom: { configMapKeyRef: { name: meshwork, key: MESH_CLUSTER_NAMESPACE_ACCESS, optional: true } } }
        - { name: MESHD_MIGRATE_FROM, valueFrom: { configMapKeyRef: { name: meshwork, key: MESHD_MIGRATE_FROM, optional: true } } }
        # On some distributions, root does not own the CNI plugin directory.
        securityContext: &files { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, seccompProfile: { type: RuntimeDefault }, capabilities: { drop: [ALL], add: [DAC_OVERRIDE] } }
        volumeMounts:
        - { name: state, mountPath: /var/lib/meshwork }
        - { name: run, mountPath: /run/meshwork }
        - { name: plugins, mountPath: /opt/cni/bin }
      containers:
      - name: meshd
        image: ghcr.io/meshwork/meshwork:0.1.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/meshd, --takeover=if-any]
        envFrom: [{ configMapRef: { name: meshwork } }]
        env:
        - { name: MESH_CLUSTER_NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        - { name: MESH_CLUSTER_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
        - { name: MESHD_CONFIG, value: /run/meshwork/node.toml }
        - { name: MESHD_IPAM_ELECT, value: /bin/mesh-elect }
        securityContext:
          allowPrivilegeEscalation: false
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
          httpGet: { path: /readyz, port: 6782, host: 127.0.0.1 }
          periodSeconds: 5
        livenessProbe:
          httpGet: { path: /healthz, port: 6782, host: 127.0.0.1 }
          initialDelaySeconds: 30
          failureThreshold: 6
        resources:
          requests:
            cpu: 250m
            memory: 64Mi
        volumeMounts:
        - { name: state, mountPath: /var/lib/meshwork }
        - { name: run, mountPath: /run/meshwork }
        - { name: xtables-lock, mountPath: /run/xtables.lock }
        - { name: tun, mountPath: /dev/net/tun }
        - { name: settings, mountPath: /host/proc/sys/net }
        # Pod network namespaces, to detect deleted pods.
        - { name: namespaces, mountPath: /run/netns, mountPropagation: HostToContainer, readOnly: true }
      # Adds and removes peers as Nodes change, and installs the CNI configuration once meshd is ready.
      - name: cluster
        image: ghcr.io/meshwork/meshwork:0.1.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-cluster, follow]
        env:
        - { name: MESH_CLUSTER_NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        - { name: MESH_CLUSTER_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
        - { name: MESHD_MIGRATE_FROM, valueFrom: { configMapKeyRef: { name: meshwork, key: MESHD_MIGRATE_FROM, optional: true } } }
        - { name: MESH_CLUSTER_CACHE_DIR, value: /var/lib/meshwork/namespace-cache }
        - { name: MESH_CLUSTER_COPIES_DIR, value: /var/lib/meshwork/object-copies }
        securityContext: *files
        resources:
          requests:
            cpu: 10m
            memory: 16Mi
        volumeMounts:
        - { name: run, mountPath: /run/meshwork }
        - { name: plugins, mountPath: /opt/cni/bin, readOnly: true }
        - { name: networks, mountPath: /etc/cni/net.d }
        - { name: namespace-cache, mountPath: /var/lib/meshwork/namespace-cache }
        - { name: object-copies, mountPath: /var/lib/meshwork/object-copies }
      volumes:
      - { name: state, hostPath: { path: /var/lib/meshwork, type: DirectoryOrCreate } }
      - { name: namespace-cache, hostPath: { path: /var/lib/meshwork/namespace-cache, type: DirectoryOrCreate } }
      - { name: object-copies, hostPath: { path: /var/lib/meshwork/object-copies, type: DirectoryOrCreate } }
      - { name: run, hostPath: { path: /run/meshwork, type: DirectoryOrCreate } }
      - { name: plugins, hostPath: { path: "/opt/cni/bin", type: DirectoryOrCreate } }
      - { name: networks, hostPath: { path: "/etc/cni/net.d", type: DirectoryOrCreate } }
      - { name: xtables-lock, hostPath: { path: /run/xtables.lock, type: FileOrCreate } }
      - { name: tun, hostPath: { path: /dev/net/tun, type: CharDevice } }
      - { name: settings, hostPath: { path: /proc/sys/net, type: Directory } }
      - { name: namespaces, hostPath: { path: /run/netns, type: DirectoryOrCreate } }
---
# Rules stay in force without the controller, so an update may stop the old pod first.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: meshwork-policy
  namespace: kube-system
  labels:
    app.kubernetes.io/name: meshwork
    app.kubernetes.io/version: "0.1.0"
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
        app.kubernetes.io/name: meshwork
        app.kubernetes.io/version: "0.1.0"
    spec:
      hostNetwork: true
      priorityClassName: system-node-critical
      enableServiceLinks: false
      terminationGracePeriodSeconds: 10
      tolerations: [{ operator: Exists }]
      nodeSelector: { kubernetes.io/os: linux }
      # SELinux denies ordinary containers access to host resources.
      securityContext: { seLinuxOptions: { type: spc_t, level: s0 } }
      serviceAccountName: meshwork-policy
      initContainers:
      # In an upgrade, this pod may be replaced while the daemon is of a release without restricted sockets.
      - name: link-socket
        image: ghcr.io/meshwork/meshwork:0.1.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-cluster, link-socket]
        securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, seccompProfile: { type: RuntimeDefault }, capabilities: { drop: [ALL] } }
        volumeMounts: [{ name: daemon-run, mountPath: /run/meshwork }]
      containers:
      - name: policy
        image: ghcr.io/meshwork/meshwork:0.1.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-npc]
        env:
        - { name: MESH_NPC_NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: { type: RuntimeDefault }
          capabilities:
            drop: [ALL]
            add: [NET_ADMIN] # nftables and conntrack
        readinessProbe:
          httpGet: { path: /readyz, port: 6781, host: 127.0.0.1 }
          periodSeconds: 5
        livenessProbe:
          httpGet: { path: /healthz, port: 6781, host: 127.0.0.1 }
          initialDelaySeconds: 30
          failureThreshold: 6
        resources:
          requests:
            cpu: 10m
            memory: 32Mi
        volumeMounts:
        - { name: cache, mountPath: /var/lib/meshwork/policy-cache }
        - { name: run, mountPath: /run/meshwork }
      volumes:
      # The last known policies. The parent directory is not mounted, because it has the mesh secret.
      - { name: cache, hostPath: { path: /var/lib/meshwork/policy-cache, type: DirectoryOrCreate } }
      # Has a socket with only the controller's routes. The full socket would export that secret.
      - { name: run, hostPath: { path: /run/meshwork/sidecars/policy, type: DirectoryOrCreate } }
      - { name: daemon-run, hostPath: { path: /run/meshwork, type: DirectoryOrCreate } }
