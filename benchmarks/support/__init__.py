"""What benchmarks share: load generators, counters and reports."""
