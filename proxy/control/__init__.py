"""The client of the configuration stream: receives updates from the local agent, and sends it reports."""
