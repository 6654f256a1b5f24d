"""Collects the agents' traffic reports, and acts on them: shared rate limits and canary rollouts."""
