"""The steps of `node.main` that run once, while a node starts."""
