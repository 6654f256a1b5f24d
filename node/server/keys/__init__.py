"""The work that needs the cluster's keys.

`cluster_keys` and `resealing` rotate the key that seals secrets, and `securing` replaces those that derive from a
shared secret. `acme` orders gateway certificates.

It may import `hosts` and the folders below it; see `node.server`.
"""
