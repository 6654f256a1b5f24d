"""The web page at ``/ui``: its files, and the endpoints that send them. See ``docs/tasks/web-ui.md``."""
