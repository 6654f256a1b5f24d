"""What the agent keeps on disk so that its sidecars and gateways can start while no server is reachable.

`sidecars` decides what is kept and for how long, `saved_view` is one cached query, `tokens` caches and watches the
sidecars' ACL tokens, and `files` writes all of it.
"""
