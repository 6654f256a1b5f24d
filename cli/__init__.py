"""The ``lictor`` command. All commands except ``agent`` and ``cluster`` use only the public HTTP API."""
