"""Intentions, JWTs and external authorization at the proxies."""
