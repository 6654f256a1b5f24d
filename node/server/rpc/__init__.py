"""Serves the RPCs and queries of other nodes."""
