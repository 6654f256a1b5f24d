"""Canary rollouts. `decision` is the core, and only `leader` does I/O. See ``docs/design/canary.md``."""
