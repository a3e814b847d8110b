{{- $image := .Values.image | default (printf "meshnet:%s" .Chart.AppVersion) }}
{{- /* Defaults are repeated here, because `helm upgrade --reuse-values` doesn't read the new values.yaml. */}}
{{- $pullPolicy := .Values.imagePullPolicy | default "IfNotPresent" }}
{{- $labels := merge (dict "app.kubernetes.io/name" "meshnet-cni") (.Values.podLabels | default dict) }}
{{- /* Agents read their settings only at start-up, so a change must replace them. */}}
{{- $digest := include "meshnet.entry" . | sha256sum | trunc 16 }}
{{- $annotations := merge (dict "sidecar.istio.io/inject" "false" "cni.meshnet/settings" $digest)
  (.Values.podAnnotations | default dict) }}
{{- $binaries := include "meshnet.binaries" . }}
{{- $networks := include "meshnet.networks" . }}
{{- $repair := include "meshnet.repair" . }}
{{- /* Otherwise, the directories tell the platform. */}}
{{- $isMoved := and (has .Values.profile (list "k3s" "microk8s")) (ne $networks (include "meshnet.profileNetworks" .)) }}
{{- $profile := ternary (list "--profile" .Values.profile) (list) (or $isMoved (ne "" (include "meshnet.multus" .))) }}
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
      labels: {{ toJson $labels }}
      annotations: {{ toJson $annotations }}
    spec:
      serviceAccountName: meshnet-cni-agent
      priorityClassName: {{ .Values.priorityClassName | default "system-node-critical" | toJson }}
      hostNetwork: true
      tolerations: {{ .Values.tolerations | default (list (dict "operator" "Exists")) | toJson }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (.Values.nodeSelector | default dict) | toJson }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - {{ ternary (dict "name" .) . (kindIs "string" .) | toJson }}
        {{- end }}
      {{- end }}
      terminationGracePeriodSeconds: 60
      volumes:
        - {name: host, hostPath: {path: /, type: Directory}}
        - {name: binaries, hostPath: {path: {{ toJson $binaries }}, type: DirectoryOrCreate}}
        - {name: networks, hostPath: {path: {{ toJson $networks }}, type: DirectoryOrCreate}}
        {{- if $repair }}
        - {name: results, hostPath: {path: /var/lib/cni/results, type: DirectoryOrCreate}}
        - {name: attachments, hostPath: {path: /run/meshnet-cni, type: DirectoryOrCreate}}
        - {name: namespaces, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
        - {name: locks, hostPath: {path: /run/meshnet, type: DirectoryOrCreate}}
        {{- end }}
        - {name: entry, configMap: {name: meshnet-cni}}
        - {name: run, emptyDir: {medium: Memory, sizeLimit: 8Mi}}
      containers:
        - name: installer
          image: {{ toJson $image }}
          imagePullPolicy: {{ $pullPolicy }}
          command: {{ toJson $watch }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: MESHNET_READY_FILE, value: /run/meshnet-ready}
            - {name: TMPDIR, value: /run}
          securityContext: {privileged: true, runAsUser: 0, readOnlyRootFilesystem: true}
          livenessProbe:
            exec:
              command:
                - python3
                - -ISc
                - >-
                  import os, sys, time; path = os.environ['MESHNET_READY_FILE'] + '.alive';
                  sys.exit(os.path.exists(path) and time.time() - os.path.getmtime(path) > 180)
            periodSeconds: 60
            timeoutSeconds: 10
            failureThreshold: 2
          readinessProbe:
            exec:
              command: {{ concat (list "sh" "-c" `test -e "$MESHNET_READY_FILE.working" || exec "$@"` "sh")
                (list "meshnet" "cni" "ready") $paths | toJson }}
            initialDelaySeconds: 1
            periodSeconds: 10
            timeoutSeconds: 10
          {{- with .Values.resources }}
          resources: {{ toJson . }}
          {{- else }}
          resources:
            requests: {cpu: 20m, memory: 64Mi}
            limits: {memory: 128Mi}
          {{- end }}
          volumeMounts:
            - {name: host, mountPath: /host, readOnly: true, mountPropagation: HostToContainer}
            - {name: binaries, mountPath: {{ print "/host" $binaries | toJson }}}
            - {name: networks, mountPath: {{ print "/host" $networks | toJson }}}
            - {name: entry, mountPath: /etc/meshnet, readOnly: true}
            - {name: run, mountPath: /run}
        {{- with $repair }}
        - name: repair
          image: {{ toJson $image }}
          imagePullPolicy: {{ $pullPolicy }}
          command: {{ concat (list "meshnet" "cni" "repair" "--root" "/host" "--networks" $networks)
            (ternary (list) (list "--policy" .) (eq . "waiting")) $profile
            (list "--node" "$(NODE_NAME)" "--every" (ternary "20" "60" (eq . "waiting")))
            (list "--metrics-file" "/run/meshnet-repair.prom") | toJson }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: MESHNET_REPAIR_POLICY, value: {{ . }} }
          securityContext: {privileged: true, runAsUser: 0}
          livenessProbe:
            exec:
              command:
                - python3
                - -ISc
                - import os, sys, time; sys.exit(time.time() - os.path.getmtime('/run/meshnet-repair.prom') > 180)
            initialDelaySeconds: 60
            periodSeconds: 60
            timeoutSeconds: 10
            failureThreshold: 12
          {{- with $.Values.repairResources }}
          resources: {{ toJson . }}
          {{- else }}
          resources:
            requests: {cpu: 20m, memory: 128Mi}
            limits: {memory: 1Gi}
          {{- end }}
          volumeMounts:
            - {name: networks, mountPath: {{ print "/host" $networks | toJson }}, readOnly: true}
            - {name: results, mountPath: /host/var/lib/cni/results, readOnly: true}
            - {name: attachments, mountPath: /host/run/meshnet-cni, readOnly: true}
            - {name: namespaces, mountPath: /host/run/netns, mountPropagation: HostToContainer}
            - {name: locks, mountPath: /run/meshnet}
        {{- end }}
