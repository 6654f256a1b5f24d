"""Types that all packages share: service instances, checks, intentions, SPIFFE IDs, CA roots, sidecar configuration.

These are plain values: no I/O, no clock, and no behaviour beyond parsing and naming.
"""
