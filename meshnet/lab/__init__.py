"""The lab: test specs with real applications and sidecars in temporary network namespaces."""
