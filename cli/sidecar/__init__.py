"""``lictor connect``: runs the built-in sidecar, or Envoy, next to an app."""
