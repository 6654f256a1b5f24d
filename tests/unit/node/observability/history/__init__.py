"""Tests of `node.observability.history`."""
