{{/* Helm reads numbers as floats, and would print a four-byte AS number in exponent notation. */}}
{{- define "bgp-number" -}}
{{- if not (kindIs "float64" .) }}{{ . }}
{{- else if eq (floor .) . }}{{ int64 . }}
{{- else }}{{ fail (printf "bgp: %v is not a whole number; put quotes around an AS number in asdot notation" .) }}
{{- end }}
{{- end }}

{{/* One entry of MESHD_BGP_PEER. */}}
{{- define "bgp-peer" -}}
{{- range $key, $_ := . }}
{{- if not (has $key (list "address" "as" "localAs" "nodes" "passwordKey" "multihop" "communities" "source" "nextHops" "port")) }}
{{- fail (printf "bgp.peers: unknown key %s; see values.yaml" $key) }}
{{- end }}
{{- end }}
{{- required "bgp.peers: each peer needs an address" .address }} as={{ include "bgp-number" (required "bgp.peers: each peer needs an as" .as) }}
{{- with .localAs }} local-as={{ include "bgp-number" . }}{{ end }}
{{- with .multihop }} multihop={{ . }}{{ end }}
{{- with .port }} port={{ . }}{{ end }}
{{- with .source }} source={{ . }}{{ end }}
{{- with .passwordKey }} password-file=/etc/meshwork/bgp/{{ . }}{{ end }}
{{- range .nodes }} node={{ . }}{{ end }}
{{- range .nextHops }} next-hop={{ . }}{{ end }}
{{- range .communities }} community={{ . }}{{ end }}
{{- end }}

{{/* The environment of meshd for .Values.bgp. */}}
{{- define "bgp-variables" -}}
{{- if not (or .allowUnencrypted (and .noPods .allowUnencryptedServices (not .clusterIPs))) }}
{{- fail "BGP lets machines outside the mesh reach pods without encryption; to consent, list them in bgp.allowUnencrypted" }}
{{- end }}
{{- $peers := list }}
{{- range .peers }}
{{- if and .passwordKey (not $.passwordSecret) }}{{ fail "bgp.peers: passwordKey needs bgp.passwordSecret" }}{{ end }}
{{- if not (or .localAs $.as) }}{{ fail "bgp.peers: the nodes have no AS number; set bgp.as or the peer's localAs" }}{{ end }}
{{- $peers = append $peers (include "bgp-peer" .) }}
{{- end }}
{{- $lists := dict "PEER" $peers "ALLOW_UNENCRYPTED" .allowUnencrypted "ALLOW_UNENCRYPTED_SERVICES" .allowUnencryptedServices "COMMUNITY" .communities "CLUSTER_IPS" .clusterIPs "EXTERNAL_IPS" .externalIPs "LOAD_BALANCER_IPS" .loadBalancerIPs }}
{{- range $name, $list := $lists }}
{{- with $list }}
- { name: MESHD_BGP_{{ $name }}, value: {{ join "," . | quote }} }
{{- end }}
{{- end }}
{{- range $name, $value := dict "AS" .as "HOLD_TIME" .holdTime "RESTART_TIME" .restartTime }}
{{- if not (has (toString $value) (list "" "<nil>")) }}
- { name: MESHD_BGP_{{ $name }}, value: {{ include "bgp-number" $value | quote }} }
{{- end }}
{{- end }}
{{- with .noPods }}
- { name: MESHD_BGP_NO_PODS, value: {{ quote . }} }
{{- end }}
{{- end }}
