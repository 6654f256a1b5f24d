"""The process of a sidecar or gateway: it registers with the agent, runs a proxy, and handles signals and reloads."""
