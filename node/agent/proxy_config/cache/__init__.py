"""What the agent keeps on disk so that its sidecars, gateways and DNS can start while no server is reachable.

`sidecars` decides what is kept and for how long, `saved_view` is one cached query, `tokens` caches and watches the
sidecars' ACL tokens, `dns` does both for DNS lookups, and `files` writes all of it.
"""
