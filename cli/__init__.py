"""The ``lictor`` command. Except for those that start processes or read their files, commands use only the HTTP API.

command  a function whose decorator declares its flags, and whose docstring is its help (:mod:`cli.terminal.flags`)
table    the top-level commands, and the module of each. Only that module is imported (:mod:`cli.command_table`)
client   sends a command's requests to the agent that the flags or the environment name (:mod:`cli.api.client`)
subject  a group of the client's typed methods, such as ``api.kv`` (:mod:`node.api.client`)
error    a `UserFacingError` says what has failed and what to do. Its type selects the exit code (:mod:`cli.errors`)

For example, ``lictor kv put color blue`` takes these steps:

1. :mod:`cli.main` finds ``kv`` in the table, and imports :mod:`cli.commands.kv.command`.
2. It parses the arguments as the ``put`` command has declared them, and calls that function.
3. The function calls ``api.kv.put``, and prints the result with :mod:`cli.terminal.output`.

A command only parses, calls and prints. Whatever keeps running is in `node` or `proxy`, except for `local`, which
runs a cluster on one machine. `reference` generates the manual's reference pages. `sidecar`, `transparent` and
`redirect` are entry points that installed units and plugins name.
"""
