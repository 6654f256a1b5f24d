"""Collects the agents' traffic reports, and acts on them.

`mesh_traffic` keeps the reports, and sends probes and taps back. `shared_limits` is the leader's job that divides
shared rate limits, with the arithmetic in `limit_shares`. `canary` runs rollouts.

It may import `membership` and the folders below it; see `node.server`.
"""
