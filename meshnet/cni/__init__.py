"""The CNI plugin, its installer and node agent, and the repair of pods that started without it."""
