"""Tests of `node.backend.overload`."""
