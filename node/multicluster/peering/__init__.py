"""Cluster peering: links between clusters of different owners, over which each reads what the other exports.

Every server loads `server`. The other modules are imported only once a peering exists.
See docs/design/peering.md.
"""
