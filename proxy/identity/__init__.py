"""TLS identity: contexts for the mesh and for ingress, peer identities, and session resumption."""
