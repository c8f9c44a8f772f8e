apiVersion: v1
kind: ServiceAccount
metadata:
  name: meshwork
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshwork
  labels: {{- include "labels" . | nindent 4 }}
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
{{- if and .Values.imports (include "is-locked" .) }}
# The issuer writes them. The leader's watch must not fail before the rollout has replaced its pod.
- { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [list, watch] }
{{- else if .Values.imports }}
# Create ServiceImports and their EndpointSlices.
- { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [list, watch, create, patch, delete] }
- { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports/status], verbs: [patch] }
- { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [create, patch, delete] }
{{- end }}
# Check that pod addresses do not overlap the Service CIDRs.
- { apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list] }
{{- if ne (toString .Values.admissionPolicy) "false" }}
# Warn if the admission policy is missing. Without this rule, nodes do not warn.
- apiGroups: [admissionregistration.k8s.io]
  resources: [validatingadmissionpolicies, validatingadmissionpolicybindings]
  resourceNames: [meshwork]
  verbs: [list]
{{- end }}
# Adopt the cluster's pod CIDR.
- { apiGroups: [""], resources: [configmaps], resourceNames: [kube-proxy, kubeadm-config], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meshwork
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meshwork }
subjects: [{ kind: ServiceAccount, name: meshwork, namespace: {{ .Release.Namespace }} }]
---
# Access to the mesh secret, the IPAM ring entry and kept addresses. With names, `create` allows only
# restoring that object. For the Secret it is safe only under the admission policy, which therefore grants it.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: meshwork
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
rules:
- { apiGroups: [""], resources: [secrets], resourceNames: [meshwork], verbs: [get, list, watch, update] }
- { apiGroups: [""], resources: [configmaps], resourceNames: [meshwork-ring], verbs: [get, list, watch, update, patch, create] }
- { apiGroups: [""], resources: [configmaps], resourceNames: [meshwork-addresses], verbs: [get, list, watch, update, patch, create] }
- { apiGroups: [""], resources: [configmaps], resourceNames: [meshwork], verbs: [get, list, watch] }
{{- if include "is-locked" . }}
- { apiGroups: [""], resources: [configmaps], resourceNames: [meshwork-trust], verbs: [get, list, watch] }
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: meshwork
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: meshwork }
subjects: [{ kind: ServiceAccount, name: meshwork, namespace: {{ .Release.Namespace }} }]
{{- if include "enforces-policy" . }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: meshwork-policy
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshwork-policy
  labels: {{- include "labels" . | nindent 4 }}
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
  name: meshwork-policy
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: meshwork-policy }
subjects: [{ kind: ServiceAccount, name: meshwork-policy, namespace: {{ .Release.Namespace }} }]
{{- end }}
