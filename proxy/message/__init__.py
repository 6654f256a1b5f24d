"""HTTP messages independent of the protocol version: headers, heads and local replies. Pure."""
