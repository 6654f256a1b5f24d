"""Consul's agent configuration: read, merged and translated into the terms of ``cluster.toml``. Pure."""
