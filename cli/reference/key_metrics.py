"""The part of ``metrics.md`` that compares Lictor with the key metrics on Consul's telemetry page."""

_PROVIDED = (
    ("kvs_apply", "the leader", ""),
    ("txn_apply", "the leader", ""),
    ("raft_apply", "the leader", ""),
    ("raft_commitTime", "the leader", ""),
    ("raft_state_candidate", "every server", ""),
    ("raft_state_leader", "every server", ""),
    ("server_isLeader", "every server", ""),
    ("raft_rpc_installSnapshot", "every server", ""),
    ("mesh_active_root_ca_expiry", "every server", ""),
    ("agent_tls_cert_expiry", "every node", ""),
)
_DIFFERENT = (
    (
        "autopilot_healthy",
        "the leader",
        "A server that knows no leader exports 0, also during an election. Healthy followers omit it.",
    ),
    (
        "raft_leader_lastContact",
        "every server",
        "On the leader, a summary of its voting followers, sampled every second. On other servers, a gauge of the "
        "time since they last heard from the leader.",
    ),
    ("runtime_alloc_bytes", "every node", "The process's current resident memory."),
    ("runtime_sys_bytes", "every node", "The same value."),
)
_NO_BOLTDB = "Lictor does not use BoltDB."
_ABSENT = (
    ("mesh_active_signing_ca_expiry", "", "Use `lictor_ca_expires_seconds`."),
    ("client_rpc", "", "The servers count requests in `consul_rpc_request`."),
    ("client_rpc_failed", "", "The servers count errors in `consul_rpc_request_error`."),
    ("client_rpc_exceeded", "", "Use `lictor_request_limit_exceeded_total`."),
    ("runtime_total_gc_pause_ns", "", "`lictor_server_stalled_seconds_total` counts long pauses of any cause."),
    ("raft_thread_main_saturation", "", "Use the rate of `lictor_process_cpu_seconds`."),
    ("raft_thread_fsm_saturation", "", "The same."),
    ("raft_fsm_lastRestoreDuration", "", ""),
    ("raft_leader_oldestLogAge", "", ""),
    ("raft_boltdb_storeLogs", "", f"{_NO_BOLTDB} Use `lictor_disk_sync_seconds`."),
    ("raft_boltdb_freelistBytes", "", _NO_BOLTDB),
    ("raft_boltdb_logsPerBatch", "", _NO_BOLTDB),
    ("raft_boltdb_writeCapacity", "", _NO_BOLTDB),
    ("system_licenseExpiration", "", "There is no license to expire."),
)
"""Each row has a name without ``consul_``, the nodes that report it, and a note."""

_SECTION = """\
## Consul's metrics

Some metrics are also exported under Consul's name and unit. Before you rely on a dashboard or an alert that was
written for Consul, look up its metrics. These are the ones that Consul's telemetry page calls key:

| metric | status | reported by | note |
|---|---|---|---|
{rows}

- Quantiles cover the last minute, or the last 512 events in it.
- In JSON, the `consul.*` counters and samples cover the last complete interval of ten seconds, which starts at
  `Timestamp`. Reading them resets nothing. Gauges are current, and the `lictor_*` counts and sums are totals.
- The counts of `consul_dns_domain_query` and `consul_dns_ptr_query` include cached replies. Those are not timed, so
  the other values describe only the remaining queries.
- `consul_api_http` has no `method` or `path` label, and `consul_state_…` has no `datacenter`.
- `consul_state_kv_entries` includes the few keys that Lictor stores for itself.
"""


def key_metrics_section() -> str:
    """Return the section as Markdown."""
    groups = (("provided", _PROVIDED), ("different", _DIFFERENT), ("absent", _ABSENT))
    rows = []
    for status, group in groups:
        rows += [f"| `consul_{name}` | {status} | {nodes} | {note} |" for name, nodes, note in group]
    return _SECTION.format(rows="\n".join(rows))
