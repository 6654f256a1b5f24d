"""The demo's apps: Python versions of ``examples/echo-server`` and ``examples/echo-client``, unaware of the mesh."""
