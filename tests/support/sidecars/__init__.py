"""Built-in sidecars, with and without agents."""
