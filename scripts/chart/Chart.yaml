apiVersion: v2
name: meshnet-cni
description: The meshnet CNI plugin, which redirects the traffic of pods to their sidecar proxies
type: application
version: 0.10.0
appVersion: 0.10.0
