"""The shared proxy (``lictor connect -all``): the sidecars of several services in one process.

Each sidecar has a ``Runner``, with its own token, stream, certificate and poller. The process owns the signals and
the reload, and divides the memory budget.
"""
