"""Envoy as a sidecar: this node's xDS server, which translates a sidecar's configuration stream to Envoy resources.

The core is pure. :mod:`~node.api.envoy.snapshot` merges updates, :mod:`~node.api.envoy.resources` (with
``listeners``, ``clusters``, ``rbac`` and ``permissions``) compiles them to dicts in Envoy's JSON form, and
:mod:`~node.api.envoy.delta` decides what to send. :mod:`~node.api.envoy.messages` and :mod:`~node.api.envoy.server`
are the gRPC layer. They need the ``envoy`` extra, and are loaded when the first Envoy connects to
:mod:`~node.api.envoy.lazy_listener`.
"""
