"""Collectors of what nodes and proxies report."""
