"""Types that all packages share. They are plain values, without I/O or a clock.

Each folder imports only those after it:
- `proxy`: what an agent and a proxy exchange.
- `rows`: what the servers store.
- `values`: durations, addresses, names, PEM and filters.

`wire` serializes them, and `levels` says which release can store them.
"""
