"""The periodic work of the leader, and of every server."""
