"""How commands reach an agent.

`client` makes a client from the flags, with the `connection` settings and the `host_defaults`. The other modules are
steps that several commands take with it. The routes are in `node.api.client`.

It may import `cli.terminal`.
"""
