"""The interfaces of an agent: HTTP, DNS and Envoy's xDS; and the client of the HTTP API."""
