"""Worker processes that share a sidecar's load, and the parent that starts and configures them.

With ``-workers N``, the parent process holds the configuration stream and the admin endpoint, and N processes serve
traffic. Each worker has its own listening socket, limits, ejections and sessions.
"""
