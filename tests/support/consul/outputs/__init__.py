"""Compares what leaves an agent: the input of handlers, the requests of checks, and Envoy's configuration.

Each subject is a module of this package with a ``SUBJECT``. It gives Consul and Lictor the same configuration,
records what each of them sends, and lists the deliberate differences. `comparison` compares the two recordings, and
`agent` runs either program.
"""
