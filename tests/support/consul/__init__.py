"""Real and recorded Consul, and its clients."""
