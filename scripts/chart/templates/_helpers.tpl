{{- define "meshnet.labels" -}}
labels: {app.kubernetes.io/name: meshnet-cni}
{{- end }}

{{- define "meshnet.binaries" -}}
{{- $directories := dict
  "gke" "/home/kubernetes/bin"
  "openshift" "/var/lib/cni/bin"
  "k3s" "/var/lib/rancher/k3s/data/cni"
  "microk8s" "/var/snap/microk8s/current/opt/cni/bin" }}
{{- .Values.binaries | default (get $directories .Values.profile) | default "/opt/cni/bin" }}
{{- end }}

{{- define "meshnet.profileNetworks" -}}
{{- $directories := dict
  "openshift" "/etc/cni/multus/net.d"
  "k3s" "/var/lib/rancher/k3s/agent/etc/cni/net.d"
  "microk8s" "/var/snap/microk8s/current/args/cni-network" }}
{{- get $directories .Values.profile | default "/etc/cni/net.d" }}
{{- end }}

{{- define "meshnet.networks" -}}
{{- .Values.networks | default (include "meshnet.profileNetworks" .) }}
{{- end }}

{{/* Not empty if the plugin is a network of Multus. In the runtime's own directory, it joins the pods' network. */}}
{{- define "meshnet.multus" -}}
{{- $networks := include "meshnet.networks" . | trimAll "/" }}
{{- if and (eq .Values.profile "openshift") (ne $networks "etc/cni/net.d") }}true{{ end }}
{{- end }}

{{/* The policy of the repair container, or nothing if there is none. */}}
{{- define "meshnet.repair" -}}
{{- $policy := .Values.repair | default "waiting" }}
{{- if ne $policy "none" }}{{ $policy }}{{ end }}
{{- end }}

{{/* The plugin's configuration. The agent adds the kubeconfig's path on each node. */}}
{{- define "meshnet.entry" -}}
{{- $entry := pick .Values "excludeNamespaces" "logLevel" "backend" }}
{{- $_ := set $entry "kubernetes" (dict "agent" (printf "%s/meshnet-cni" .Release.Namespace)) }}
{{- with .Values.interception }}{{ $_ := set $entry "interception" . }}{{ end }}
{{- printf "%s\n" (toPrettyJson $entry) }}
{{- end }}

{{/* A role and its binding. Takes kind, name, namespace and rules. */}}
{{- define "meshnet.role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ .kind }}
metadata:
  name: {{ .name }}
  {{- if eq .kind "Role" }}
  namespace: {{ quote .namespace }}
  {{- end }}
  {{ include "meshnet.labels" . }}
rules: {{ .rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ .kind }}Binding
metadata:
  name: {{ .name }}
  {{- if eq .kind "Role" }}
  namespace: {{ quote .namespace }}
  {{- end }}
  {{ include "meshnet.labels" . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ .kind }}, name: {{ .name }}}
subjects:
  - {kind: ServiceAccount, name: {{ .name }}, namespace: {{ quote .namespace }}}
{{- end }}

{{- define "meshnet.pluginRules" -}}
- {apiGroups: [""], resources: [pods], verbs: [get]}
{{- end }}

{{- define "meshnet.agentNamespaceRules" -}}
- {apiGroups: [""], resources: [serviceaccounts/token], verbs: [create], resourceNames: [meshnet-cni]}
- {apiGroups: [apps], resources: [daemonsets], verbs: [list, watch], resourceNames: [meshnet-cni]}
{{- if eq .Values.profile "openshift" }}
- {apiGroups: [security.openshift.io], resources: [securitycontextconstraints], verbs: [use], resourceNames: [privileged]}
{{- end }}
{{- end }}

{{- define "meshnet.agentClusterRules" -}}
{{- with include "meshnet.repair" . }}
- {apiGroups: [""], resources: [pods], verbs: [list, watch{{ if eq . "label" }}, patch{{ end }}]}
{{- if eq . "delete" }}
- {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
{{- end }}
{{- end }}
{{- if .Values.taint }}
- {apiGroups: [""], resources: [nodes], verbs: [get, patch]}
{{- end }}
{{- end }}
