"""Listeners accept connections: from the mesh (mTLS), from the local app, from ingress clients, for exposed paths."""
