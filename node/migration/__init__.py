"""Moving from Consul to Lictor: a one-time import, or a live migration. See docs/design/migration.md.

`importing` copies Consul's data. In a live migration, the *mirror* repeats that while Consul owns the data, until the
*handover* makes Lictor the owner. The leader's `worker` runs `mirror` and `leader_handover`. On every agent, `switch`
loads `forwarder`, and `adoption` takes over the registrations of Consul's agent. `units` replaces Consul's systemd
units.

It may import `node.api` and the groups below it.
"""
