"""Admission of connections from the mesh: each needs an intention, and is cut when that is revoked."""
