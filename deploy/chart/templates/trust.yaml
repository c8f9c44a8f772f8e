{{- if include "is-locked" . }}
{{- $label := .Values.trust.nodeLabel | default "node-role.kubernetes.io/control-plane" }}
{{- if not (regexMatch `^(node-role|([a-z0-9.-]+\.)?node-restriction)\.kubernetes\.io/[A-Za-z0-9._-]+$` $label) }}
{{- fail (printf "trust.nodeLabel: %q is not the key of a label that kubelets cannot set; use one such as node-restriction.kubernetes.io/meshwork" $label) }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: meshwork-issuer
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshwork-issuer
  labels: {{- include "labels" . | nindent 4 }}
rules:
# Read certificate requests, and detect deleted nodes.
- { apiGroups: [""], resources: [nodes], verbs: [list, watch] }
# Certify nothing without the policy that ties a request to its node.
- apiGroups: [admissionregistration.k8s.io]
  resources: [validatingadmissionpolicies, validatingadmissionpolicybindings]
  resourceNames: [meshwork]
  verbs: [get]
{{- if .Values.imports }}
# Create ServiceImports and their EndpointSlices.
- { apiGroups: [""], resources: [namespaces], verbs: [list, watch] }
- { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [list, watch] }
- { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [list, watch, create, patch, delete] }
- { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports/status], verbs: [patch] }
- { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch, create, patch, delete] }
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meshwork-issuer
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meshwork-issuer }
subjects: [{ kind: ServiceAccount, name: meshwork-issuer, namespace: {{ .Release.Namespace }} }]
---
# The issuer creates its key and the published root itself, so that no deployment tool empties or prunes them.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: meshwork-issuer
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
rules:
- { apiGroups: [""], resources: [secrets], resourceNames: [meshwork-issuer], verbs: [get, patch, create] }
- { apiGroups: [""], resources: [configmaps], resourceNames: [meshwork-trust], verbs: [get, patch, create] }
# Store rotated secrets.
- { apiGroups: [""], resources: [secrets], resourceNames: [meshwork], verbs: [get, update] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: meshwork-issuer
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: meshwork-issuer }
subjects: [{ kind: ServiceAccount, name: meshwork-issuer, namespace: {{ .Release.Namespace }} }]
---
# Kubernetes would fill a Secret of another type with the token of any service account.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: meshwork-issuer
  labels: {{- include "labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - { apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [secrets], resourceNames: [meshwork-issuer] }
  matchConditions:
  - name: by-the-issuer
    expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:meshwork-issuer'
  validations:
  - { message: the Meshwork issuer may create only an opaque Secret, reason: Forbidden, expression: "object.type == 'Opaque'" }
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: meshwork-issuer
  labels: {{- include "labels" . | nindent 4 }}
spec: { policyName: meshwork-issuer, validationActions: [Deny] }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: meshwork-issuer
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  replicas: 1
  # Two issuers with different settings would replace each other's certificates.
  strategy: { type: Recreate }
  selector:
    matchLabels: { app.kubernetes.io/name: meshwork, app.kubernetes.io/component: issuer }
  template:
    metadata:
      labels:
        app.kubernetes.io/component: issuer
        {{- include "labels" . | nindent 8 }}
      {{- with .Values.settings }}
      annotations: { meshwork/settings-checksum: {{ toJson . | sha256sum | quote }} }
      {{- end }}
    spec:
      serviceAccountName: meshwork-issuer
      # Its node may have no pod network until it is certified.
      hostNetwork: true
      priorityClassName: system-cluster-critical
      enableServiceLinks: false
      terminationGracePeriodSeconds: 10
      securityContext: { seLinuxOptions: { type: spc_t, level: s0 } }
      nodeSelector: { kubernetes.io/os: linux }
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{ matchExpressions: [{ key: {{ quote $label }}, operator: Exists }] }]
      # A pod that tolerated everything would stay on a dead or drained node.
      tolerations:
      {{- range list $label "node-role.kubernetes.io/control-plane" "node-role.kubernetes.io/master" "node-role.kubernetes.io/etcd" "CriticalAddonsOnly" "node.kubernetes.io/not-ready" "node.kubernetes.io/network-unavailable" "node.cloudprovider.kubernetes.io/uninitialized" | uniq }}
      - { key: {{ quote . }}, operator: Exists }
      {{- end }}
      - { key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30 }
      containers:
      - name: issuer
        image: {{ include "image" . }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        terminationMessagePolicy: FallbackToLogsOnError
        command: [/bin/mesh-cluster, issuer]
        env:
        {{- with .Values.logFormat }}
        - { name: MESH_CLUSTER_LOG_FORMAT, value: {{ quote . }} }
        {{- end }}
        {{- with include "api-server-env" . }}{{ nindent 8 . }}{{ end }}
        - { name: MESH_CLUSTER_NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
        - { name: MESH_CLUSTER_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
        - { name: MESH_CLUSTER_NODE_LABEL, value: {{ quote $label }} }
        {{- if .Values.trust.audit }}
        - { name: MESH_CLUSTER_AUDIT, value: "true" }
        {{- end }}
        {{- if .Values.imports }}
        - { name: MESH_CLUSTER_IMPORTS, value: "true" }
        {{- end }}
        {{- with .Values.advertiseRoutes }}
        - { name: MESHD_ADVERTISE_ROUTE, value: {{ join "," . | quote }} }
        {{- else }}
        - { name: MESHD_ADVERTISE_ROUTE, valueFrom: { configMapKeyRef: { name: meshwork, key: MESHD_ADVERTISE_ROUTE, optional: true } } }
        {{- end }}
        securityContext: { {{ include "confined" . }}, capabilities: { drop: [ALL] } }
        resources: {{- toYaml .Values.resources.cluster | nindent 10 }}
        volumeMounts: [{ name: run, mountPath: /run/meshwork, readOnly: true }]
      volumes: [{ name: run, hostPath: { path: /run/meshwork, type: DirectoryOrCreate } }]
{{- end }}
