"""Proxy telemetry: metrics, the access log, traces and the admin endpoint."""
