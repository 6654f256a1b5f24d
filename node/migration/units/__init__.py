"""Replaces Consul's systemd units with Lictor's.

The `record` remembers a host's Consul. `stand_ins` keep its units for those that depend on them, and `lictor_units`
start their replacements. On a server's host, the `follower` does that when the handover asks for it: see `duties`.
"""
