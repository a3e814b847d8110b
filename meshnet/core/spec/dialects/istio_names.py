"""The names that show an injected pod. They are separate so that the CNI plugin loads the converter only if needed."""

PROXY_CONTAINER = "istio-proxy"
VALIDATION_CONTAINER = "istio-validation"
CONFIG_ANNOTATION = "proxy.istio.io/config"
STATUS_ANNOTATION = "sidecar.istio.io/status"
MODE_ANNOTATION = "sidecar.istio.io/interceptionMode"
DISABLE_ENVOY = "DISABLE_ENVOY"
DNS = "ISTIO_META_DNS_CAPTURE"
DUAL_STACK = "ISTIO_DUAL_STACK"
INVALID_DROP = "INVALID_DROP"
ISTIO_VARIABLES = (DNS, DUAL_STACK, INVALID_DROP, DISABLE_ENVOY)

PROFILE = "MESHNET_PROFILE"
ORIGINAL_SOURCE = "MESHNET_ORIGINAL_SOURCE"
CONNECT_TO = "MESHNET_CONNECT_TO"
EXCLUDE_SOURCES = "MESHNET_EXCLUDE_SOURCES"
MESHNET_VARIABLES = {
    "profile": PROFILE,
    "original-source": ORIGINAL_SOURCE,
    "connect-to": CONNECT_TO,
    "exclude-sources": EXCLUDE_SOURCES,
}
"""The variable for each of meshnet's own options that affect the rules, in the init container and the CNI plugin."""

PROXY_VARIABLES = (*ISTIO_VARIABLES, *MESHNET_VARIABLES.values())
"""The proxy's environment variables that affect interception."""

INIT_CONTAINERS = ("istio-init", "meshnet-init")
"""Init containers that write the rules themselves, added by Istio or by ``meshnet init-container``."""
