"""Clusters own endpoints, load balancing and connection pools: mesh services, the local app, external services."""
