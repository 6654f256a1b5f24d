"""Admission of connections from the mesh. A connection stays open only while intentions allow it."""
