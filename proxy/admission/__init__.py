"""Admission of connections from the mesh: each needs an intention, and is closed when that is revoked."""
