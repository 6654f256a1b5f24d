"""Tests of `node.observability.audit_log`."""
