"""``lictor migrate``: a live migration from Consul. See `node.migration` for the design."""
