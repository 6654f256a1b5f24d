"""A node's DNS interface: resolves service and node names from the node's local views."""
