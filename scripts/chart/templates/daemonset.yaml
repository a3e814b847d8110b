{{- $image := .Values.image | default (printf "meshnet:%s" .Chart.AppVersion) }}
{{- $binaries := include "meshnet.binaries" . }}
{{- $networks := include "meshnet.networks" . }}
{{- $profile := ternary (list "--profile" "openshift") (list) (eq .Values.profile "openshift") }}
{{- $paths := concat (list "--root" "/host" "--binaries" $binaries "--networks" $networks) $profile }}
{{- $watch := concat (list "meshnet" "cni" "watch") $paths
  (list "--entry" "/etc/meshnet/entry.json" "--packed" "/opt/meshnet/meshnet-cni")
  (list "--daemon-set" (printf "%s/meshnet-cni" .Release.Namespace)) }}
{{- with .Values.taint }}
{{- $watch = concat $watch (list "--remove-taint" . "--node" "$(NODE_NAME)") }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: meshnet-cni
  namespace: {{ quote .Release.Namespace }}
  {{ include "meshnet.labels" . }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: meshnet-cni}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {{ ternary "{maxSurge: 1, maxUnavailable: 0}" "{maxUnavailable: 1}" .Values.surge }}
  template:
    metadata:
      {{ include "meshnet.labels" . }}
      annotations:
        sidecar.istio.io/inject: "false"
        # Agents read their settings only at start-up, so a change must replace them.
        cni.meshnet/settings: {{ include "meshnet.entry" . | sha256sum | trunc 16 | quote }}
    spec:
      serviceAccountName: meshnet-cni-agent
      priorityClassName: meshnet-cni
      hostNetwork: true
      tolerations:
        - operator: Exists
      nodeSelector: {kubernetes.io/os: linux}
      terminationGracePeriodSeconds: 60
      volumes:
        - {name: host, hostPath: {path: /, type: Directory}}
        - {name: binaries, hostPath: {path: {{ $binaries }}, type: DirectoryOrCreate}}
        - {name: networks, hostPath: {path: {{ $networks }}, type: DirectoryOrCreate}}
        {{- if .Values.repair }}
        - {name: results, hostPath: {path: /var/lib/cni/results, type: DirectoryOrCreate}}
        - {name: attachments, hostPath: {path: /run/meshnet-cni, type: DirectoryOrCreate}}
        - {name: namespaces, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
        - {name: locks, hostPath: {path: /run/meshnet, type: DirectoryOrCreate}}
        {{- end }}
        - {name: entry, configMap: {name: meshnet-cni}}
      containers:
        - name: installer
          image: {{ toJson $image }}
          imagePullPolicy: IfNotPresent
          command: {{ toJson $watch }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: MESHNET_READY_FILE, value: /run/meshnet-ready}
          securityContext: {privileged: true, runAsUser: 0}
          readinessProbe:
            exec:
              command: {{ concat (list "meshnet" "cni" "ready") $paths | toJson }}
            initialDelaySeconds: 1
            periodSeconds: 10
            timeoutSeconds: 10
          resources:
            requests: {cpu: 20m, memory: 64Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: host, mountPath: /host, readOnly: true}
            - {name: binaries, mountPath: /host{{ $binaries }}}
            - {name: networks, mountPath: /host{{ $networks }}}
            - {name: entry, mountPath: /etc/meshnet, readOnly: true}
        {{- with .Values.repair }}
        - name: repair
          image: {{ toJson $image }}
          imagePullPolicy: IfNotPresent
          command: {{ concat (list "meshnet" "cni" "repair" "--root" "/host" "--networks" $networks "--policy" .) $profile
            (list "--node" "$(NODE_NAME)" "--every" "60") | toJson }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext: {privileged: true, runAsUser: 0}
          resources:
            requests: {cpu: 20m, memory: 128Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: networks, mountPath: /host{{ $networks }}, readOnly: true}
            - {name: results, mountPath: /host/var/lib/cni/results, readOnly: true}
            - {name: attachments, mountPath: /host/run/meshnet-cni, readOnly: true}
            - {name: namespaces, mountPath: /host/run/netns, mountPropagation: HostToContainer}
            - {name: locks, mountPath: /run/meshnet}
        {{- end }}
