"""The ACL permissions that writes, queries and calls require. `node.backend.acl.tokens` resolves a request's
token."""
