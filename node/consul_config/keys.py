"""The keys of Consul's agent configuration, and how each is handled.

Source of the keys and their types: Consul's ``agent/config/config.go`` and its reference, "Agent configuration". A
key is written ``name:kind``; `KINDS` explains the kinds. A key with a direct equivalent in ``cluster.toml`` is
declared next to it, in `node.config`. Every other key is in exactly one table:

- `READ`: `node.consul_config.translate` reads it.
- `NOT_NEEDED`: Lictor does not need it, for the reason that it is listed under. `node.consul_config.ignored` warns
  about values that ask for more.
- `REFUSED`: Lictor does not support it; the reason gives an alternative.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal, get_origin

import msgspec

from node.config import ClusterConfig, DnsSettings, Limits, Liveness, NodeConfig
from node.config_reader import settings_of

KINDS: dict[str, tuple[tuple[type, ...], str]] = {
    "text": ((str,), "a string in quotes"),
    "truth": ((bool,), "true or false"),
    "whole": ((int,), "a whole number"),
    "number": ((int, float), "a number"),
    "time": ((str,), 'a duration in quotes, like "10s"'),
    "texts": ((list,), "a list of strings"),
    "map": ((dict,), "a table of strings"),
    "tables": ((list, dict), "a table or a list of tables"),
    "any": ((dict,), "a table"),
}
"""By kind: the types of its values, and how an error names them."""

READ = """
    node_name:text node_id:text server:truth bootstrap:truth bootstrap_expect:whole data_dir:text domain:text
    bind_addr:text client_addr:text advertise_addr:text advertise_addr_ipv4:text advertise_addr_ipv6:text
    addresses.dns:text addresses.http:text addresses.https:text addresses.grpc:text
    ports.dns:whole ports.http:whole ports.https:whole ports.grpc:whole ports.server:whole ports.serf_lan:whole
    encrypt:text retry_join:texts start_join:texts retry_interval:time retry_max:whole
    acl.enabled:truth acl.default_policy:text default_intention_policy:text acl.tokens.initial_management:text
    acl.tokens.default:text acl.tokens.agent:text acl.tokens.agent_recovery:text acl.tokens.replication:text
    acl.tokens.config_file_service_registration:text acl.tokens.dns:text
    service:tables services:tables check:tables checks:tables config_entries.bootstrap:tables
    enable_local_script_checks:truth log_level:text log_json:truth log_file:text log_rotate_duration:time
    log_rotate_bytes:whole log_rotate_max_files:whole enable_syslog:truth syslog_facility:text pid_file:text
    autopilot.cleanup_dead_servers:truth autopilot.max_trailing_logs:whole autopilot.min_quorum:whole
    auto_reload_config:truth watches:tables
    limits.kv_max_value_size:whole limits.txn_max_req_len:whole primary_datacenter:text
    tls.defaults.ca_file:text tls.defaults.cert_file:text tls.defaults.key_file:text
    tls.defaults.verify_incoming:truth tls.https.ca_file:text tls.https.cert_file:text tls.https.key_file:text
    tls.https.verify_incoming:truth ports.grpc_tls:whole tls.grpc.cert_file:text tls.grpc.key_file:text
    connect.ca_config.cluster_id:text
"""

NOT_NEEDED = {
    "agents send heartbeats to the servers; there is no gossip": """
        gossip_lan.gossip_nodes:whole gossip_lan.gossip_interval:time gossip_lan.probe_interval:time
        gossip_lan.probe_timeout:time gossip_lan.suspicion_mult:whole gossip_lan.retransmit_mult:whole
        gossip_wan.gossip_nodes:whole gossip_wan.gossip_interval:time gossip_wan.probe_interval:time
        gossip_wan.probe_timeout:time gossip_wan.suspicion_mult:whole gossip_wan.retransmit_mult:whole
        serf_lan:text serf_wan:text ports.serf_wan:whole reconnect_timeout_wan:time disable_keyring_file:truth
        encrypt_verify_incoming:truth encrypt_verify_outgoing:truth
    """,
    "only hosts with the `encrypt` key or a join token can join": """
        serf_lan_allowed_cidrs:texts serf_wan_allowed_cidrs:texts
    """,
    "nodes always use mutual TLS, with certificates that they get when they join": """
        auto_encrypt.tls:truth auto_encrypt.allow_tls:truth auto_encrypt.dns_san:texts auto_encrypt.ip_san:texts
        tls.defaults.verify_outgoing:truth tls.defaults.verify_server_hostname:truth server_name:text
        tls.internal_rpc.ca_file:text tls.internal_rpc.ca_path:text tls.internal_rpc.cert_file:text
        tls.internal_rpc.key_file:text tls.internal_rpc.tls_min_version:text tls.internal_rpc.tls_cipher_suites:text
        tls.internal_rpc.verify_incoming:truth tls.internal_rpc.verify_outgoing:truth
        tls.internal_rpc.verify_server_hostname:truth tls.https.verify_outgoing:truth
        tls.internal_rpc.use_auto_cert:truth tls.defaults.use_auto_cert:truth tls.https.use_auto_cert:truth
        tls.https.verify_server_hostname:truth tls_prefer_server_cipher_suites:truth
    """,
    "local Envoys get their configuration over loopback and authenticate with an ACL token": """
        addresses.grpc_tls:text tls.grpc.ca_file:text tls.grpc.ca_path:text tls.grpc.tls_min_version:text
        tls.grpc.tls_cipher_suites:text
        tls.grpc.verify_incoming:truth tls.grpc.verify_server_hostname:truth tls.grpc.verify_outgoing:truth
        tls.grpc.use_auto_cert:truth
        xds.update_max_per_second:number
    """,
    "the service mesh is always on": "connect.enabled:truth",
    "the CA chooses its own key types and lifetimes": """
        connect.ca_config.rotation_period:time connect.ca_config.root_cert_ttl:time
        connect.ca_config.intermediate_cert_ttl:time connect.ca_config.private_key_type:text
        connect.ca_config.private_key_bits:whole connect.ca_config.csr_max_per_second:number
        connect.ca_config.csr_max_concurrent:whole connect.ca_config.skip_validation:truth
        connect.test_ca_leaf_root_change_spread:time
    """,
    "there is one datacenter": """
        advertise_addr_wan:text advertise_addr_wan_ipv4:text advertise_addr_wan_ipv6:text translate_wan_addrs:truth
        retry_interval_wan:time retry_max_wan:whole primary_gateways_interval:time acl.enable_token_replication:truth
    """,
    "the web UI is always served at /ui and has built-in metrics": """
        ui_config.enabled:truth ui_config.dir:text ui_config.metrics_provider:text
        ui_config.metrics_provider_files:texts ui_config.metrics_provider_options_json:text
        ui_config.metrics_proxy.base_url:text ui_config.metrics_proxy.add_headers:tables
        ui_config.metrics_proxy.path_allowlist:texts ui_config.dashboard_url_templates:map
    """,
    "raft timings are set in the `[raft]` section of cluster.toml": """
        performance.raft_multiplier:whole protocol:whole raft_protocol:whole raft_snapshot_threshold:whole
        raft_snapshot_interval:time raft_trailing_logs:whole raft_boltdb.NoFreelistSync:truth
        raft_logstore.backend:text raft_logstore.disable_log_cache:truth raft_logstore.verification.enabled:truth
        raft_logstore.verification.interval:time raft_logstore.boltdb.no_freelist_sync:truth
        raft_logstore.wal.segment_size_mb:whole raft_prevote_disabled:truth server_rejoin_age_max:time
    """,
    "requests are retried during elections, with built-in timeouts": """
        performance.leave_drain_time:time performance.rpc_hold_timeout:time limits.rpc_client_timeout:time
        limits.https_handshake_timeout:time performance.grpc_keepalive_interval:time
        performance.grpc_keepalive_timeout:time
    """,
    "ACL changes take effect within a second": """
        acl.policy_ttl:time acl.role_ttl:time acl.token_ttl:time acl.down_policy:text
    """,
    "an agent always saves its tokens, in a file with mode 0600": "acl.enable_token_persistence:truth",
    "metrics are served at /v1/agent/metrics, also in Prometheus format": """
        telemetry.prometheus_retention_time:time telemetry.disable_hostname:truth telemetry.filter_default:truth
        telemetry.prefix_filter:texts telemetry.retry_failed_connection:truth telemetry.enable_host_metrics:truth
        telemetry.disable_per_tenancy_usage_metrics:truth
    """,
    "DNS responses are always compressed, truncated if too long, and served from this node's own state": """
        dns_config.allow_stale:truth dns_config.disable_compression:truth dns_config.enable_truncate:truth
        dns_config.use_cache:truth dns_config.cache_max_age:time dns_config.recursor_strategy:text
        dns_config.soa.refresh:whole dns_config.soa.retry:whole dns_config.soa.expire:whole
        dns_config.soa.min_ttl:whole
    """,
    "each blocking query sets its own wait time": "default_query_time:time max_query_time:time",
    "an agent syncs with the servers automatically": """
        cache.entry_fetch_max_burst:whole cache.entry_fetch_rate:number use_streaming_backend:truth
        rpc.enable_streaming:truth http_config.use_cache:truth discovery_max_stale:time check_update_interval:time
        enable_central_service_config:truth ae_interval:time check_reap_interval:time
        check_deregister_interval_min:time
    """,
    "an agent leaves the cluster with `lictor leave`, and rejoins when it is started": """
        skip_leave_on_interrupt:truth rejoin_after_leave:truth
    """,
    "a server becomes a voter once it has caught up, and is healthy while the others can reach it": """
        autopilot.last_contact_threshold:time autopilot.server_stabilization_time:time
    """,
    "cluster peering is not supported, and the API reports that": """
        peering.enabled:truth peering.test_allow_peer_registrations:truth
    """,
    "it is for Consul Enterprise, and has no effect in Consul's community edition either": """
        read_replica:truth non_voting_server:truth segments:tables segment:text partition:text
        acl.tokens.managed_service_provider:tables acl.msp_disable_bootstrap:truth dns_config.prefer_namespace:truth
        audit.enabled:truth audit.sink:any license_path:text autopilot.disable_upgrade_migration:truth
        autopilot.redundancy_zone_tag:text autopilot.upgrade_version_tag:text
    """,
    "Lictor has no such feature": """
        acl_enforce_version_8:truth
        disable_anonymous_signature:truth disable_update_check:truth disable_coordinates:truth
        disable_host_node_id:truth disable_http_unprintable_char_filter:truth
        license_poll_base_time:time license_poll_max_time:time license_update_base_time:time
        license_update_max_time:time reporting.license.enabled:truth enable_debug:truth
        sync_coordinate_interval_min:time sync_coordinate_rate_target:number segment_limit:whole
        segment_name_limit:whole experiments:texts locality.region:text
        ports.expose_min_port:whole ports.expose_max_port:whole ports.proxy_min_port:whole ports.proxy_max_port:whole
    """,
}

REFUSED = {
    "the web UI is always at /ui: remove the key": "ui_config.content_path:text",
    "there is one datacenter: run a cluster in each, and let services call each other by address": """
        retry_join_wan:texts start_join_wan:texts primary_gateways:texts
        connect.enable_mesh_gateway_wan_federation:truth
    """,
    "only the built-in CA is supported: remove the key": """
        connect.ca_provider:text connect.ca_config.private_key:text connect.ca_config.root_cert:text
        connect.enable_serverless_plugin:truth
    """,
    "hosts join with the `encrypt` key, or with a token from `lictor join-token create`": """
        auto_config.enabled:truth auto_config.intro_token:text auto_config.intro_token_file:text
        auto_config.server_addresses:texts auto_config.dns_sans:texts auto_config.ip_sans:texts
        auto_config.authorization:any cloud.resource_id:text cloud.client_id:text cloud.client_secret:text
        cloud.hostname:text cloud.auth_url:text cloud.scada_address:text cloud.node_id:text cloud.node_name:text
    """,
    "run backups as a separate process: lictor snapshot agent": "snapshot_agent:any",
    "metrics are not pushed: have Prometheus or a statsd exporter scrape /v1/agent/metrics": """
        telemetry.statsd_address:text telemetry.statsite_address:text telemetry.dogstatsd_addr:text
        telemetry.dogstatsd_tags:texts telemetry.metrics_prefix:text telemetry.circonus_api_app:text
        telemetry.circonus_api_token:text telemetry.circonus_api_url:text telemetry.circonus_broker_id:text
        telemetry.circonus_broker_select_tag:text telemetry.circonus_check_display_name:text
        telemetry.circonus_check_force_metric_activation:text telemetry.circonus_check_id:text
        telemetry.circonus_check_instance_id:text telemetry.circonus_check_search_tag:text
        telemetry.circonus_check_tags:text telemetry.circonus_submission_interval:time
        telemetry.circonus_submission_url:text
    """,
    "do this in a reverse proxy in front of the API, or use ACLs: docs/tasks/acl.md": """
        http_config.block_endpoints:texts http_config.allow_write_http_from:texts http_config.response_headers:map
    """,
    "the API has a built-in limit: remove the key": """
        http_config.max_header_bytes:whole limits.rpc_rate:number limits.rpc_max_burst:whole
        limits.rpc_max_conns_per_client:whole
    """,
    "servers limit concurrent requests, not the request rate: remove the key": """
        limits.request_limits.mode:text limits.request_limits.read_rate:number limits.request_limits.write_rate:number
    """,
    "limit the number of records with dns_config.udp_answer_limit": "dns_config.a_record_limit:whole",
    "TLS 1.2 and newer are served, with OpenSSL's default ciphers: remove the key": """
        tls.defaults.tls_min_version:text tls.https.tls_min_version:text tls.defaults.tls_cipher_suites:text
        tls.https.tls_cipher_suites:text
    """,
    "specify a single file with ca_file": "tls.defaults.ca_path:text tls.https.ca_path:text",
    "set OutputMaxSize on each check": "check_output_max_size:whole",
    "check output is stored in the catalog: make the checks print nothing": "discard_check_output:truth",
    "set tls_server_name or tls_skip_verify on the checks": "enable_agent_tls_for_checks:truth",
    "node metadata is available in the catalog, not in DNS": "dns_config.enable_additional_node_meta_txt:truth",
    "a node has one address in the catalog: advertise_addr": "tagged_addresses:map",
    "an agent does not run remote commands: use ssh": "disable_remote_exec:truth",
    "reading a tree of keys requires the list permission only in transactions": "acl.enable_key_list_policy:truth",
    "Connect.SidecarService uses ports 21000 to 21255: set its port explicitly": """
        ports.sidecar_min_port:whole ports.sidecar_max_port:whole
    """,
    "the socket belongs to the agent's user and group, mode 0660": """
        unix_sockets.user:text unix_sockets.group:text unix_sockets.mode:text
    """,
    "use reconnect_timeout, which applies to all nodes": "advertise_reconnect_timeout:time",
}

HARMLESS: dict[str, tuple[Any, ...]] = {
    "ui_config.content_path": ("", "/ui", "/ui/"),
    "connect.ca_provider": ("", "consul"),
    "telemetry.metrics_prefix": ("", "consul"),
    "limits.rpc_rate": (-1,),
    "limits.request_limits.mode": ("", "disabled"),
    "limits.request_limits.read_rate": (-1,),
    "limits.request_limits.write_rate": (-1,),
    "tls.defaults.tls_min_version": ("", "tls12", "TLSv1_2"),
    "tls.https.tls_min_version": ("", "tls12", "TLSv1_2"),
    "check_output_max_size": (4096,),
    "disable_remote_exec": (True,),
    "ports.sidecar_min_port": (0, 21000),
    "ports.sidecar_max_port": (0, 21255),
    "unix_sockets.mode": ("", "660", "0660"),
}
"""Values of unsupported keys that match what Lictor does anyway. For other keys, these are false, 0 and empty values.
"""

OLD_NAMES = {
    "acl_agent_master_token": "acl.tokens.agent_recovery",
    "acl.tokens.agent_master": "acl.tokens.agent_recovery",
    "acl_agent_token": "acl.tokens.agent",
    "acl_token": "acl.tokens.default",
    "acl_enable_key_list_policy": "acl.enable_key_list_policy",
    "acl_master_token": "acl.tokens.initial_management",
    "acl.tokens.master": "acl.tokens.initial_management",
    "acl_replication_token": "acl.tokens.replication",
    "enable_acl_replication": "acl.enable_token_replication",
    "acl_datacenter": "primary_datacenter",
    "acl_default_policy": "acl.default_policy",
    "acl_down_policy": "acl.down_policy",
    "acl_ttl": "acl.token_ttl",
    "ca_file": "tls.defaults.ca_file",
    "ca_path": "tls.defaults.ca_path",
    "cert_file": "tls.defaults.cert_file",
    "key_file": "tls.defaults.key_file",
    "tls_cipher_suites": "tls.defaults.tls_cipher_suites",
    "tls_min_version": "tls.defaults.tls_min_version",
    "verify_incoming": "tls.defaults.verify_incoming",
    "verify_incoming_https": "tls.https.verify_incoming",
    "verify_incoming_rpc": "tls.internal_rpc.verify_incoming",
    "verify_outgoing": "tls.defaults.verify_outgoing",
    "verify_server_hostname": "tls.internal_rpc.verify_server_hostname",
    "ui": "ui_config.enabled",
    "ui_dir": "ui_config.dir",
    "ui_content_path": "ui_config.content_path",
}
"""Keys from older Consul releases, and their current names."""


@dataclass(frozen=True)
class Key:
    """How one key is handled. ``text`` is the ``cluster.toml`` key (``node`` is the node's own section), the reason,
    or the alternative."""

    kind: str
    fate: Literal["copied", "read", "not needed", "refused"]
    text: str = ""


def _parse_specs(
    specs: str, fate: Literal["copied", "read", "not needed", "refused"], text: str
) -> Iterator[tuple[str, Key]]:
    for spec in specs.split():
        name, _, kind = spec.partition(":")
        yield name, Key(kind, fate, text)


def _copied() -> Iterator[tuple[str, Key]]:
    tables: dict[str, type[msgspec.Struct]] = {
        "cluster": ClusterConfig,
        "dns": DnsSettings,
        "limits": Limits,
        "liveness": Liveness,
        "node": NodeConfig,
    }
    kinds = {str: "text", bool: "truth", int: "whole", float: "time", tuple: "texts", dict: "map"}
    for table, struct in tables.items():
        for _, key, type_, setting in settings_of(struct):
            if setting.consul:
                yield setting.consul, Key(kinds[get_origin(type_) or type_], "copied", f"{table}.{key}")


def _all() -> Iterator[tuple[str, Key]]:
    yield from _parse_specs(READ, "read", "")
    yield from _copied()
    for reason, specs in NOT_NEEDED.items():
        yield from _parse_specs(specs, "not needed", reason)
    for alternative, specs in REFUSED.items():
        yield from _parse_specs(specs, "refused", alternative)


KEYS: Mapping[str, Key] = dict(_all())
"""Every key by its full name, such as ``dns_config.node_ttl``."""
TABLES = frozenset(name[:position] for name in KEYS for position, mark in enumerate(name) if mark == ".")
"""The tables that contain nested keys."""
