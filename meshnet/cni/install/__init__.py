"""Install the plugin on a node, or print the manifests that do so in a cluster."""
