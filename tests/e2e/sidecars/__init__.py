"""The built-in sidecar: its process, ports and sessions."""
