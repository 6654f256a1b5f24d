"""A server's history and audit log. Both are implemented in `node.observability`."""
