"""The mesh CA (Consul's Connect CA), which issues the leaf certificates of services.

`policy` decides whether to issue a leaf (pure), `signing` builds certificates (pure except for random keys and
signatures), `sealing` encrypts the CA's key for the log, and `authority` runs on the leader: it creates the first
root, signs leaves and rotates roots. `issuers` checks an external CA's certificate for a root.
"""
