"""Gateways in front of, behind and between meshes."""
