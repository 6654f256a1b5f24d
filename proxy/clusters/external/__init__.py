"""External services, which a terminating gateway reaches without a sidecar: DNS, TLS origination and probes."""
