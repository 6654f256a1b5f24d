"""``lictor history`` and ``lictor undo``."""
