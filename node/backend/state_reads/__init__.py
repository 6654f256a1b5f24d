"""Reads of the replicated state: queries, blocking queries, and views that are kept current by streams."""
