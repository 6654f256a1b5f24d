"""Log output that can neither block the proxy nor fill the disk."""
