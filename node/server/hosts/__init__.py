"""Admits and expels hosts, and issues their certificates and tokens."""
