"""The ACL permissions that writes, queries and calls require. `node.tokens` resolves those that a request has."""
