"""Serves the RPCs of other nodes.

`methods` has a handler for each method of the wire protocol, `queries` runs reads and subscriptions, and
`query_failover` runs a prepared query across datacenters.

It may import `acl_management` and the folders below it; see `node.server`.
"""
