"""The sidecars that are connected to this agent, each by one configuration stream.

`manager` opens and ends streams, and passes each acknowledgement to the parts that need it: `health`, `traffic`,
`probes` and `limit_shares`. `registration` decides what a sidecar is registered as.
"""
