apiVersion: v1
kind: Pod
metadata:
  name: web-1
  annotations:
    sidecar.istio.io/status: injected
    sidecar.istio.io/interceptionMode: TPROXY
    traffic.sidecar.istio.io/excludeInboundPorts: "22"
    traffic.sidecar.istio.io/excludeOutboundIPRanges: 169.254.169.254/32
spec:
  containers:
    - name: nginx
      image: nginx
    - name: istio-proxy
      image: proxy
      securityContext: {runAsUser: 1337, runAsGroup: 1337}
      env:
        - {name: ISTIO_META_DNS_CAPTURE, value: "true"}
