"""Certificates and credentials. The servers' use of them is in `node.server`, and ACLs are in `node.backend.acl`.

- `tls` has the *node CA*: the certificates of nodes, their TLS contexts, and join tokens.
- `ca` has the *mesh CA*: the certificates of services, and the cluster key that seals secrets.
- `join_port` finds a cluster for hosts that share a secret.
- `login` verifies another system's token for an auth method.

It may import `node.config` and `node.host`.
"""
