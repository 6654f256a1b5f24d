"""The web UI at ``/ui``: its files, and the endpoints that serve them. See ``docs/reference/web-ui.md``."""
