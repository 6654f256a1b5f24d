"""Benchmarks across slow or lossy networks, and between datacenters."""
