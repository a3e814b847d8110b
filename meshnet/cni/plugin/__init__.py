"""The CNI plugin, which runs once for each pod."""
