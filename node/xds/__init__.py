"""Envoy as a sidecar: this node's xDS server, which translates a sidecar's configuration stream to Envoy resources.

The core is pure. :mod:`~node.xds.snapshot` merges updates, :mod:`~node.xds.resources` (with ``listeners``,
``clusters``, ``rbac`` and ``permissions``) compiles them to dicts in Envoy's JSON form, and :mod:`~node.xds.delta`
decides what to send. :mod:`~node.xds.messages` and :mod:`~node.xds.server` are the gRPC layer. They need the
``envoy`` extra, and are loaded when the first Envoy connects to :mod:`~node.xds.lazy_listener`.
"""
