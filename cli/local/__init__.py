"""A cluster on one machine.

`cluster` runs its nodes and services as processes. `chaos` injects faults into it, and checks the clients' history.

It may import `cli.api` and `cli.terminal`.
"""
