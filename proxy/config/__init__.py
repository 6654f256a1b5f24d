"""The configuration that the agent streams to a proxy, and how updates are applied."""
