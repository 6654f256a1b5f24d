"""Replaces Consul's systemd units with Lictor's.

The `record` remembers a host's Consul. `stand_ins` keep its units for those that depend on them, and `lictor_units`
start their replacements. On a server's host, the `follower` does that when the handover asks for it: see `duties`.

The follower is ``lictor-migrate.service``, which runs as root. The cluster tells it only when to act:

- When a handover is requested, it copies and validates Consul's configuration again. If that fails, it cancels the
  handover.
- While requests are paused, it drops what the host's own programs send to Consul's API, because their writes would
  cancel the handover. Consul's built-in proxies need that API, so their ports refuse connections.
- When the command is stopping Consul, it kills Consul, but only if it has blocked the host's programs since the
  pause. A graceful leave would end Consul's sessions, and shrink its cluster.
- When the handover is cancelled, it starts Consul again.
- When Lictor is the owner, it restarts Lictor's server with Consul's ports and registrations, and removes the copy of
  Consul's node.

The servers restart one at a time, in the order of their names, so that client agents keep a quorum. The price is that
a later server's host waits for its API. It waits at most 30 s for each earlier server, and not for one that is down.
If a server does not start, it returns to the configuration without Consul's ports.
"""
