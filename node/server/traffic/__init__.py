"""Collects the agents' traffic reports, and acts on them.

`mesh_traffic` keeps the reports, and sends probes and taps back. `limit_shares` divides shared rate limits, and
`canary` runs rollouts.

It may import `membership` and the folders below it; see `node.server`.
"""
