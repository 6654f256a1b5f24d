"""Warnings for settings that are accepted, although Lictor does not do what they ask for. Pure.

Most keys in `node.consul_config.keys.NOT_NEEDED` only tune something that Lictor does differently. Some
values request a protection or behavior that Lictor does not provide, and these get their own warning.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

_UNSET: tuple[Any, ...] = (False, 0, "", [], {})
_TLS_1_2_OR_OLDER = ("", "TLS_AUTO", "TLSv1_0", "TLSv1_1", "TLSv1_2", "tls10", "tls11", "tls12")
_NO_CLIENT_CERTIFICATES = "xDS clients are not asked for a certificate; they authenticate with an ACL token"

IGNORED: dict[str, dict[str, tuple[Any, ...]]] = {
    "no audit log is written. Failed API requests are in the agent's log, and all requests at log level debug": {
        "audit.enabled": _UNSET,
        "audit.sink": _UNSET,
    },
    "joins are not restricted by address, only by `encrypt` or a join token. Use a firewall": {
        "serf_lan_allowed_cidrs": _UNSET,
        "serf_wan_allowed_cidrs": _UNSET,
    },
    "the join port listens on bind_addr": {"serf_lan": _UNSET, "serf_wan": _UNSET},
    "a failed datacenter stays in the federation until `lictor force-leave -wan` removes it": {
        "reconnect_timeout_wan": _UNSET,
    },
    "while the servers are unreachable, cached tokens stay valid and unknown tokens are denied": {
        "acl.down_policy": ("", "deny", "extend-cache", "async-cache"),
    },
    "secondary datacenters always replicate global tokens, and store their secrets encrypted": {
        "acl.enable_token_replication": (True,),
    },
    "tokens that are set through the API are always saved in the data directory": {
        "acl.enable_token_persistence": (True,),
    },
    "this token grants no permission. For emergency access, use a token with agent:write": {
        "acl.tokens.agent_recovery": _UNSET,
    },
    _NO_CLIENT_CERTIFICATES: {"tls.grpc.verify_incoming": _UNSET},
    "xDS accepts TLS 1.2 and later, with OpenSSL's default cipher suites": {
        "tls.grpc.tls_min_version": _TLS_1_2_OR_OLDER,
        "tls.grpc.tls_cipher_suites": _UNSET,
    },
    "the service mesh and its CA are always enabled": {"connect.enabled": (True,)},
    "the web UI is always served at /ui": {"ui_config.enabled": (True,), "ui_config.dir": _UNSET},
    "the CA always uses EC P-256 keys": {
        "connect.ca_config.private_key_type": ("", "ec"),
        "connect.ca_config.private_key_bits": (0, 256),
    },
    "the CA chooses the lifetime of its own certificates. To replace them, run `lictor ca rotate`": {
        "connect.ca_config.root_cert_ttl": _UNSET,
        "connect.ca_config.intermediate_cert_ttl": _UNSET,
    },
    "this limit is not applied": {
        "connect.ca_config.csr_max_per_second": _UNSET,
        "connect.ca_config.csr_max_concurrent": _UNSET,
        "limits.https_handshake_timeout": _UNSET,
        "max_query_time": _UNSET,
        "discovery_max_stale": ("", "0", "0s"),
        "server_rejoin_age_max": _UNSET,
        "xds.update_max_per_second": _UNSET,
    },
    "every server becomes a voter, and counts toward the quorum": {
        "read_replica": _UNSET,
        "non_voting_server": _UNSET,
        "autopilot.redundancy_zone_tag": _UNSET,
    },
    "there are no network segments or admin partitions: this agent is not isolated from the others": {
        "segment": _UNSET,
        "segments": _UNSET,
        "partition": ("", "default"),
    },
    "DNS responses come from this agent's copy of the catalog, which may be stale": {
        "dns_config.allow_stale": (True,),
    },
    "metrics are not filtered": {"telemetry.prefix_filter": _UNSET, "telemetry.filter_default": (True,)},
    "configuration entries always apply to sidecars": {"enable_central_service_config": (True,)},
    "the agent stays a member after SIGINT. To leave the cluster, run `lictor leave`": {
        "skip_leave_on_interrupt": (True,),
    },
}
"""Maps Lictor's actual behavior to the affected keys, each with the values that need no warning."""


def ignored_settings(values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each key whose value has no effect, and what happens instead. ``values`` is by full key name."""
    for behavior, keys in IGNORED.items():
        for key, harmless_values in keys.items():
            if key in values and values[key] not in harmless_values:
                yield key, behavior
    if values.get("acl.enabled") is not True:
        for key in _acl_settings(values):
            yield key, "ACLs are disabled, so every request is allowed. Set acl.enabled = true"
    grpc_tls = values.get("ports.grpc_tls")
    inherits_verify = values.get("tls.defaults.verify_incoming") and "tls.grpc.verify_incoming" not in values
    if inherits_verify and isinstance(grpc_tls, int) and grpc_tls > 0:
        yield "tls.defaults.verify_incoming (for gRPC)", _NO_CLIENT_CERTIFICATES


def _acl_settings(values: Mapping[str, Any]) -> Iterator[str]:
    """Yield the keys which indicate that the operator expects ACLs to be enforced."""
    if values.get("acl.default_policy") == "deny":
        yield "acl.default_policy"
    if values.get("acl.tokens.initial_management"):
        yield "acl.tokens.initial_management"
