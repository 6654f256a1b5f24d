"""Benchmarks against other products in the same run. Results are ratios, and tests never assert on them."""
