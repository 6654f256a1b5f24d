"""What an agent and a proxy exchange.

The agent sends a `sidecar`'s configuration, with a `plan` for each upstream, and then `sidecar_changes`. The proxy
reports its `traffic` and `observations`.

It may import `rows` and `values`.
"""
