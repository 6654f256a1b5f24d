"""Traffic redirection with nftables: the rules, their loader, and the CNI plugin.

A sidecar cannot list these rules, so it probes them (`raftstate.model.proxy.redirection`). Envoy sends the probes as
TCP health checks, and logs their arrival to its agent. `proxy.transparent` describes how redirected connections are
routed.
"""
