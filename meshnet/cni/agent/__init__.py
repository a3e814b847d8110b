"""The node agent, which keeps the plugin installed and repairs pods that started without it."""
