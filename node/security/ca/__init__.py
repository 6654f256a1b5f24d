"""The mesh CA (Consul's Connect CA), which issues the leaf certificates of services.

`policy` decides whether to issue a leaf (pure), `signing` builds certificates (pure except for random keys and
signatures), and `sealing` encrypts the CA's key for the log. `issuers` checks an external CA's certificate for a
root. The leader's part is in `node.server.mesh_ca`.
"""
