"""``/v1/history``: what has changed, and how to undo it (Lictor extensions). See `node.observability.history`."""
