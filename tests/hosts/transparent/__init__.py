"""Transparent mode, on hosts and in containers."""
