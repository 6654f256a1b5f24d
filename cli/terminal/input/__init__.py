"""Reads the files that commands take: text, JSON, HCL and snapshots."""
