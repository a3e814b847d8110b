"""``meshnet-init``, the init container, which takes a spec, or the flags and variables of istio-iptables."""
