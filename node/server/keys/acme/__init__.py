"""Gateway certificates from ACME CAs (RFC 8555). The leader orders and renews them."""
