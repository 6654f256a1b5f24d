"""Finds the calls in a connection, and injects their faults. `base` has what the protocols share."""
