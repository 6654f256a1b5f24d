"""Benchmarks of sidecars and gateways."""
