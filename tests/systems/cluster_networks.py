"""The networks that a ``Setup`` can name."""

from cluster_cilium import Cilium, CiliumAlone
from cluster_providers import Calico, Flannel, Provider

PROVIDERS = {"bridge": Provider, "flannel": Flannel, "calico": Calico, "cilium": Cilium, "cilium-alone": CiliumAlone}
