# Each value matches an option of `meshnet cni manifests`. The namespace is the release's.

# The image, built from scripts/Containerfile. Empty means meshnet:VERSION.
image: ""
# The Kubernetes distribution: standard, gke, openshift, k3s, microk8s or minikube.
profile: standard
# The nodes' directories of CNI plugin binaries and of network configurations. Empty means the profile's.
binaries: ""
networks: ""
# Default spec fields for all pods, such as {profile: meshnet}.
interception: {}
# Pods in these namespaces are never intercepted.
excludeNamespaces: [kube-system]
# debug, info, warn or error
logLevel: info
# auto, nftables, iptables-nft or iptables-legacy
backend: auto
# The key of a taint to remove from each node once the plugin is ready there.
taint: ""
# What to do with pods that lack their rules: waiting, report, apply, label, delete or none. Empty means waiting, which
# writes the rules of the pods that can't start without them.
repair: ""
# On upgrades, start each new agent before stopping the old one.
surge: true

# The rest is for the agent's pods. `meshnet cni manifests --values FILE` takes the same keys.

# Secrets in the release's namespace, such as [{name: registry}].
imagePullSecrets: []
# Always, IfNotPresent or Never
imagePullPolicy: IfNotPresent
# For the installer. Empty means requests of 20m and 64Mi, and a limit of 128Mi.
resources: {}
# For the repair container. Empty means requests of 20m and 128Mi, and a limit of 1Gi.
repairResources: {}
# Added to kubernetes.io/os: linux. Nothing is intercepted on a node without an agent.
nodeSelector: {}
affinity: {}
# Empty tolerates every taint.
tolerations: []
podLabels: {}
podAnnotations: {}
# An existing PriorityClass. Empty means system-node-critical.
priorityClassName: ""
