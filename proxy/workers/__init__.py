"""Worker processes that share a sidecar's load, and the parent that starts and configures them."""
