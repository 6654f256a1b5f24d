"""Routed, split and balanced traffic."""
