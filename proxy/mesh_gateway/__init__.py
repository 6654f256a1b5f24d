"""The parts of a mesh gateway, which relays TLS connections between clusters without terminating them."""
