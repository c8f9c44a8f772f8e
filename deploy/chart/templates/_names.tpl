{{- define "image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{- define "labels" -}}
app.kubernetes.io/name: meshwork
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end -}}

{{- /* Annotations that keep deployment tools from deleting an object that the nodes have filled. */ -}}
{{- define "kept" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Prune=false,Delete=false
kustomize.toolkit.fluxcd.io/prune: disabled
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

{{- /* The part of securityContext that all unprivileged containers share, as entries of a flow mapping. */ -}}
{{- define "confined" -}}
allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, seccompProfile: { type: RuntimeDefault }
{{- end -}}

{{- /* The host directory that a sidecar gets as /run/meshwork. Takes the root context and the sidecar's name. */ -}}
{{- define "sidecar-directory" -}}
/run/meshwork{{ if ne (toString (first .).Values.restrictedSockets) "false" }}/sidecars/{{ last . }}{{ end }}
{{- end -}}

{{- define "daemon-port" -}}{{ .Values.metrics.daemonPort | default 6782 }}{{- end -}}
{{- define "policy-port" -}}{{ .Values.metrics.policyPort | default 6781 }}{{- end -}}

{{- /* Variables that replace the address of the `kubernetes` Service, for each container that uses the API server. */ -}}
{{- define "api-server-env" -}}
{{- $proxy := .Values.serviceProxy | default dict -}}
{{- $given := $proxy.apiServer | default "" | toString | trim -}}
{{- $remedy := "set serviceProxy.apiServer to HOST:PORT, [IPV6]:PORT or the https URL that `kubectl cluster-info` prints" -}}
{{- if $given -}}
{{- $pattern := `^(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+):([0-9]{1,5})$` -}}
{{- $address := $given | trimPrefix "https://" | trimSuffix "/" -}}
{{- if and (hasPrefix "https://" $given) (not (regexMatch `:[0-9]+$` $address)) -}}
{{- $address = printf "%s:443" $address -}}
{{- end -}}
{{- $port := regexReplaceAll $pattern $address "${2}" | atoi -}}
{{- if or (not (regexMatch $pattern $address)) (lt $port 1) (gt $port 65535) -}}
{{- fail (printf "invalid API server address %q: %s" $given $remedy) -}}
{{- end -}}
- { name: KUBERNETES_SERVICE_HOST, value: {{ regexReplaceAll $pattern $address "${1}" | trimAll "[]" | quote }} }
- { name: KUBERNETES_SERVICE_PORT, value: {{ quote $port }} }
{{- else if $proxy.enabled -}}
{{- fail (printf "without kube-proxy, the kubernetes Service works only after meshd has started: %s" $remedy) -}}
{{- end -}}
{{- end -}}

{{- /* Not empty if the cluster keeps its own CNI, which then enforces policy too. */ -}}
{{- define "is-add-on" -}}
{{- if eq (toString (.Values.cni).enabled) "false" }}true{{ end -}}
{{- end -}}

{{- define "is-locked" -}}
{{- if (.Values.trust).enabled }}true{{ end -}}
{{- end -}}

{{- define "enforces-policy" -}}
{{- if and .Values.policy.enabled (not (include "is-add-on" .)) }}true{{ end -}}
{{- end -}}
