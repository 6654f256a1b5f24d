"""The diagnosis behind ``lictor status``, ``lictor why``, the web UI and the alerts.

All of them read the same findings. A mesh is healthy if all of it was verified, and no finding is a problem.

- `collector` reads the catalog, the reports and the probes, as far as the token may. It gathers them into an
  `Evidence`, and for ``why`` also into a `Path`.
- `rules` are pure functions from evidence to findings. A rule reports all that it sees, and knows no other rule's
  findings.
- `catalog` has each code's severity, text and remedy, and the codes that explain it.
- `engine` traces each finding to its root cause. It lists only root causes, with their symptoms' failing calls.
- `objects` derives the state of each declared object, and `why` finds the first finding on a path.

Causes and symptoms
-------------------

Suppose that calls from ``web`` to ``api`` fail, because no intention lets ``api`` call ``db``. One rule reports the
failing calls, and another reports the denial. The catalog says that the second can explain the first, so only the
denial is listed.

A code names its causes together with a *relation*, which says where a cause must be: at the same service or node, for
the same calls, or on the way to an upstream. The engine follows these relations transitively. Rules decide by fields,
never by text. What is reported only as text is converted on arrival (`node.observability.traffic.text_facts`).

A cause is at least as severe as the symptoms that it explains. So an instance that is down while others serve is a
warning, and becomes a problem when calls fail because of it. The same holds for deliberate failures, such as rate
limits and injected faults.

Gateways, listeners, routes, certificates, JWT providers, upstreams and services are *declared objects*. An object
fails if its own checks fail, or if an object that it refers to does.

Failed calls
------------

Calls that used to succeed and now keep failing are reported even if no rule knows the cause. Proxies report *streaks*
of failures by reason code, and a streak counts after three failures and two seconds (`rules.streaks`). Its finding
gives a percentage only if all of the service's proxies report the streak, and none is Envoy. Otherwise, the number of
successful calls is unknown.

Some failures are normal: a public listener gets scanners, and an application correctly responds with 404. A proxy
therefore compares a failure with the earlier calls, and reports it only if it has replaced successful traffic. These
modules of `proxy.telemetry` decide that:

- `request_history` reports 4xx responses if similar requests used to succeed, and the run of failures is too long for
  chance.
- `listener_changes` reports a request that a gateway rejects, if it would have succeeded before a change in the last
  15 minutes.
- `served_traffic` reports failed handshakes and malformed requests, if the listener was serving clients until then.
- `tcp_outcomes` reports connections that close early, if such connections used to succeed.

Agents also probe for what no proxy sees: frozen applications, blocked upstream ports and paths that drop packets.
`node.host.process_state` reports crashes and failed starts.

Links to the servers
--------------------

Each node samples the kernel's retransmission counters on its connections to the servers every 2 s. A link is lossy if
it has lost 2% of its segments in the last minute, in at least five samples, so a short outage does not count. An idle
client sends so little that only heavy loss shows.

A node without a leader probes each server, which reports whether it has a leader and whether it has banned the node.
It also reports whether it can vote, and whether its disk is slow. The quorum is reported as lost only if no majority
can vote.
"""
