"""Links to other clusters: federation, peering, and datacenters that still run Consul."""
