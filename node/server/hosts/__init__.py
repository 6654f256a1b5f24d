"""Admits and expels hosts.

A host presents one of the `join_tokens`, or what `host_admission` accepts. It then gets its `node_certificates` and
`service_tokens`, until its `expulsion`.

It may import `traffic` and the folders below it; see `node.server`.
"""
