"""Catalog sync. Each direction has a pure plan that yields only differences, and `process` runs them."""
