"""Benchmarks of servers and agents."""
