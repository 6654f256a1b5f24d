"""Client agents: starting, settings, registrations and cached reads."""
