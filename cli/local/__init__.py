"""A cluster on one machine, and the faults that are injected into it."""
