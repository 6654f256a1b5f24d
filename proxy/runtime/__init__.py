"""A running proxy process: what all roles share, from applying the configuration to draining."""
