"""The web UI at ``/ui``: its files, and the endpoints that serve them. See ``docs/tasks/live-traffic.md#web-ui``."""
