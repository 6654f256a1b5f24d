"""The sidecars that are connected to this agent, each with its own configuration stream.

`manager` opens and ends streams, and passes each acknowledgement to the parts that need it: `health`, `traffic`,
`probes` and `limit_shares`. `registration` builds a sidecar's registration.
"""
