"""Certificates and credentials: TLS between nodes, the mesh CA, joining and logins."""
