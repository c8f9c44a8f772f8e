{{- /* `helm template` knows no kinds, so the version decides there. */ -}}
{{- $apis := .Capabilities.APIVersions -}}
{{- $isAssumed := and (not ($apis.Has "apps/v1/DaemonSet")) (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) -}}
{{- $isServed := or ($apis.Has "admissionregistration.k8s.io/v1/ValidatingAdmissionPolicy") $isAssumed -}}
{{- if and $isServed (ne (toString .Values.admissionPolicy) "false") }}
# Limits what a node may write within the objects that its roles name. It needs Kubernetes 1.30.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: meshwork
  labels: {{- include "labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - { apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes/status] }
    - { apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [secrets], resourceNames: [meshwork] }
    - { apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [configmaps], resourceNames: [meshwork-ring, meshwork-addresses] }
  matchConditions:
  - name: by-a-node
    expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:meshwork'
  variables:
  # Untyped, because the kinds have different fields.
  - { name: new, expression: dyn(object) }
  - { name: isCreation, expression: request.operation == 'CREATE' }
  - { name: old, expression: "variables.isCreation ? dyn({'metadata': {}}) : dyn(oldObject)" }
  - { name: isNode, expression: request.resource.resource == 'nodes' }
  - { name: isSecret, expression: request.resource.resource == 'secrets' }
  - { name: data, expression: "variables.new.?data.orValue({})" }
  - { name: oldData, expression: "variables.old.?data.orValue({})" }
  - { name: changed, expression: "variables.data.filter(key, variables.data[?key] != variables.oldData[?key])" }
  # The key `join` holds a token that has not been redeemed. CEL cannot decode base64, so the pattern is the token's prefix
  # in its three alignments.
  - name: isJoining
    expression: >-
      variables.oldData[?'join'].orValue('').matches('bWVzaHdvcmsrdG9rZW4r|ZXNod29yayt0b2tl|c2h3b3JrK3Rva2Vu') &&
      !('join-settings' in variables.oldData && 'secret' in variables.oldData)
  validations:
  - message: a Meshwork node may not change labels, annotations, finalizers or owners
    reason: Forbidden
    expression: >-
      ['finalizers', 'ownerReferences'].all(field, variables.new.metadata[?field] == variables.old.metadata[?field]) &&
      ['labels', 'annotations'].all(field, [variables.new, variables.old].all(one, dyn(one.metadata[?field].orValue({})).all(key,
      variables.new.metadata[?field][?key] == variables.old.metadata[?field][?key] ||
      variables.isCreation && key.matches('^(app[.]kubernetes[.]io|(meta[.])?helm[.]sh)/') ||
      {{- if include "is-locked" . }}
      variables.isNode && field == 'annotations' && key == 'meshwork/certificate-request' &&
      size(variables.new.metadata[?field][?key].orValue('')) <= 1024 ||
      {{- end }}
      variables.isNode && field == 'labels' && key == 'meshwork/full-node' &&
      variables.new.metadata[?field][?key].orValue(one.metadata.uid) == one.metadata.uid)))
  # Kubernetes would fill a Secret of another type with the token of any service account.
  - message: a Meshwork node may create only an opaque Secret
    reason: Forbidden
    expression: "!variables.isSecret || !variables.isCreation || variables.new.type == 'Opaque'"
  # The API server adds the name to every pod's token, unless its feature ServiceAccountTokenPodNodeInfo is off.
  - message: a Meshwork node may change only the Node that its token names
    reason: Forbidden
    expression: >-
      !variables.isNode ||
      request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([{{ if not (include "is-locked" .) }}request.name{{ end }}]) == [request.name]
  - message: a Meshwork node may change only the condition NetworkUnavailable
    reason: Forbidden
    expression: >-
      !variables.isNode ||
      [variables.new.status, variables.old.status].all(status, status.all(field,
      field == 'conditions' || variables.new.status[?field] == variables.old.status[?field])) &&
      variables.new.status.?conditions.orValue([]).filter(one, one.type != 'NetworkUnavailable') ==
      variables.old.status.?conditions.orValue([]).filter(one, one.type != 'NetworkUnavailable')
  - message: a Meshwork node may change only the field data
    reason: Forbidden
    expression: "['immutable', 'binaryData'].all(field, variables.new[?field] == variables.old[?field])"
  # A Secret without the key `secret` or `join-settings` would count as joining again.
  - message: a Meshwork node may not delete keys
    reason: Forbidden
    expression: variables.isNode || request.name == 'meshwork-addresses' || variables.oldData.all(key, key in variables.data)
  - message: a Meshwork node may write only the keys entry and network
    reason: Forbidden
    expression: variables.isNode || request.name != 'meshwork-ring' || variables.changed.all(key, key in ['entry', 'network'])
  # W10= is an empty list.
  - message: a Meshwork node may only restore an empty Secret, redeem a token, replace existing secrets and clear the key join
    reason: Forbidden
    expression: >-
      !variables.isSecret || variables.changed.all(key,
      key in ['accepted', 'cluster-secrets', 'join', 'join-claim', 'join-settings'] &&
      !('secret' in variables.oldData) && !(key in variables.oldData) ||
      key in ['secret', 'replaced-key-ids'] ||
      key in ['join-claim', 'join-settings', 'cluster-secrets'] && variables.isJoining ||
      key == 'join' && variables.data[key] == '' ||
      key == 'accepted' && variables.oldData[?key].orValue('') != '' ||
      key == 'cluster-secrets' && variables.oldData[?key].orValue('W10=') != 'W10=')
  {{- if include "is-locked" . }}
  - message: a Meshwork node may not change the filled Secret of a locked cluster
    reason: Forbidden
    expression: "!variables.isSecret || !('secret' in variables.oldData) || variables.isJoining || size(variables.changed) == 0"
  - message: a Meshwork node may not change the pod network of a locked cluster
    reason: Forbidden
    expression: variables.isNode || request.name != 'meshwork-ring' || !('network' in variables.oldData && 'network' in variables.changed)
  {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: meshwork
  labels: {{- include "labels" . | nindent 4 }}
spec: { policyName: meshwork, validationActions: [Deny] }
---
# Lets the nodes restore a deleted Secret. Without the policy above, a node could create it as another account's token.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: meshwork-restore
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
rules:
- { apiGroups: [""], resources: [secrets], resourceNames: [meshwork], verbs: [patch, create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: meshwork-restore
  namespace: {{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: meshwork-restore }
subjects: [{ kind: ServiceAccount, name: meshwork, namespace: {{ .Release.Namespace }} }]
{{- else if include "is-locked" . }}
{{- fail "trust.enabled needs the admission policy, which ties each node to its name; use Kubernetes 1.30 or later and admissionPolicy=true" }}
{{- end }}
