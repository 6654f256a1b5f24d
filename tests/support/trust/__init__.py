"""Certificates, keys, CAs and identity providers."""
