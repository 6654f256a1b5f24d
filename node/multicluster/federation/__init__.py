"""WAN federation: mTLS links between the servers of several datacenters, and the calls that travel over them.

Every node loads `api`, and every server loads `server`. The other modules are imported only once a link exists
or a request names another datacenter. See docs/design/federation.md.
"""
