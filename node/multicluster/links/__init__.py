"""What federation and peering share: calls to another cluster, watches on it, and heartbeats.

Stale and blocking reads are served from a *watch* (`watches`): a stream that carries a query's whole result whenever
the result changes. Readers with the same query and token share a watch, so a link carries each result once per local
server. On a slow link, a watch skips versions instead of queueing them.

Remote data is never written to Raft. While a link is down, a watch keeps its last result and reports its age. The
price is that a server which restarts during an outage knows nothing about the other cluster until the link returns.
"""
