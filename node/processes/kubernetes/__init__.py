"""Catalog sync, sidecar injection and the life cycle of pods. Only ``lictor kubernetes`` imports this package."""
