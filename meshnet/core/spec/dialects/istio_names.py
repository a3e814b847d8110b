"""The names that show an injected pod. They are separate so that the CNI plugin loads the converter only if needed."""

PROXY_CONTAINER = "istio-proxy"
STATUS_ANNOTATION = "sidecar.istio.io/status"
MODE_ANNOTATION = "sidecar.istio.io/interceptionMode"
DISABLE_ENVOY = "DISABLE_ENVOY"
DNS = "ISTIO_META_DNS_CAPTURE"
DUAL_STACK = "ISTIO_DUAL_STACK"
INVALID_DROP = "INVALID_DROP"
PROXY_VARIABLES = (DNS, DUAL_STACK, INVALID_DROP, DISABLE_ENVOY)
"""The proxy's environment variables that affect interception."""

INIT_CONTAINERS = ("istio-init", "meshnet-init")
"""Init containers that write the rules themselves, added by Istio or by ``meshnet init-container``."""
