"""Send real packets through a namespace and observe where they go, for ``verify`` and ``trace``."""
