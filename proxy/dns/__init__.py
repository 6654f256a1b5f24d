"""The DNS resolver that a sidecar in transparent mode provides to its app.

It responds to the name of a mesh service from the sidecar's table of virtual addresses. Other mesh names go to the
agent, and the rest to the servers in the host's ``/etc/resolv.conf``.

If a name selects instances, as a tag does, the agent replaces each real address with an *alias*: a virtual address
for that instance (`node.api.dns.aliases`).
"""
