"""The ACL permissions that writes, queries and calls require. `node.acl_tokens` resolves a request's token."""
