"""Real Envoys, and their configuration."""
