{{- if not .Values.priorityClassName }}
# Earlier agents name this class, so a rollback of the DaemonSet needs it.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: meshnet-cni
  {{ include "meshnet.labels" . }}
value: 1000000000
globalDefault: false
description: For the meshnet-cni agent. Without it, pod traffic bypasses the sidecar proxies.
{{- end }}
---
{{- if and (eq .Values.profile "gke") (ne .Release.Namespace "kube-system") (not .Values.priorityClassName) }}
# Without this, GKE admits critical pods only in kube-system.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: meshnet-cni
  namespace: {{ quote .Release.Namespace }}
  {{ include "meshnet.labels" . }}
spec:
  hard: {pods: 100k}
  scopeSelector:
    matchExpressions: [{scopeName: PriorityClass, operator: In, values: [system-node-critical]}]
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: meshnet-cni
  namespace: {{ quote .Release.Namespace }}
  {{ include "meshnet.labels" . }}
data:
  entry.json: {{ include "meshnet.entry" . | toJson }}
{{- if include "meshnet.multus" . }}
---
# Istio's injector asks Multus for a network with this name.
apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata:
  name: istio-cni
  namespace: default
  {{ include "meshnet.labels" . }}
{{- end }}
