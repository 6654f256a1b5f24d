"""The ACL permissions that writes, queries and calls require. `node.acl_tokens` resolves those that a request has."""
