"""The ACL permissions that writes, queries and calls require. `node.access.tokens` resolves a request's token."""
