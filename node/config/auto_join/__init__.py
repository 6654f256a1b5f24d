"""Cloud auto-join: finds the addresses of other agents through a cloud provider's API, or by running a command.

`sources` parses the entries of ``retry_join`` and ``retry_join_wan``, and `resolver` looks them up. Only the node's
own configuration files and flags may supply such entries, because they run commands and use the host's credentials.
"""
