"""The keys of Consul's agent configuration, and how each is handled.

Source: Consul's ``agent/config/config.go`` and its reference, "Agent configuration". A
key is written ``name:kind``; `KINDS` explains the kinds. A key with a direct equivalent in ``cluster.toml`` is
declared next to it, in `node.config.settings`. Every other key is in exactly one table:

- `READ`: `node.consul_config.translate` reads it.
- `NOT_NEEDED`: Lictor does not need it, for the reason that it is listed under. `node.consul_config.ignored` warns
  about values that request behavior that Lictor does not provide.
- `UNSUPPORTED`: Lictor does not support it; the reason gives an alternative.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal, get_origin

import msgspec

from node.config.reader import settings_of
from node.config.settings import ClusterConfig, DnsSettings, Limits, Liveness, NodeConfig

KINDS: dict[str, tuple[tuple[type, ...], str]] = {
    "str": ((str,), "a string in quotes"),
    "bool": ((bool,), "true or false"),
    "int": ((int,), "a whole number"),
    "number": ((int, float), "a number"),
    "duration": ((str,), 'a duration in quotes, like "10s"'),
    "list": ((list,), "a list of strings"),
    "map": ((dict,), "a table of strings"),
    "tables": ((list, dict), "a table or a list of tables"),
    "any": ((dict,), "a table"),
}
"""For each kind, the Python types that it accepts and its description in error messages."""

READ = """
    node_name:str node_id:str server:bool bootstrap:bool bootstrap_expect:int data_dir:str domain:str
    bind_addr:str client_addr:str advertise_addr:str advertise_addr_ipv4:str advertise_addr_ipv6:str
    addresses.dns:str addresses.http:str addresses.https:str addresses.grpc:str addresses.grpc_tls:str
    ports.dns:int ports.http:int ports.https:int ports.grpc:int ports.server:int ports.serf_lan:int
    encrypt:str join_token_file:str retry_join:list start_join:list retry_interval:duration retry_max:int
    acl.enabled:bool acl.default_policy:str default_intention_policy:str acl.tokens.initial_management:str
    acl.tokens.default:str acl.tokens.agent:str acl.tokens.agent_recovery:str acl.tokens.replication:str
    acl.tokens.config_file_service_registration:str acl.tokens.dns:str acl.enable_token_persistence:bool
    acl.down_policy:str acl.token_ttl:duration
    service:tables services:tables check:tables checks:tables config_entries.bootstrap:tables
    enable_local_script_checks:bool log_level:str log_json:bool log_file:str log_rotate_duration:duration
    log_rotate_bytes:int log_rotate_max_files:int enable_syslog:bool syslog_facility:str pid_file:str
    autopilot.cleanup_dead_servers:bool autopilot.max_trailing_logs:int autopilot.min_quorum:int
    autopilot.last_contact_threshold:duration autopilot.server_stabilization_time:duration
    auto_reload_config:bool watches:tables
    consul_fallback.address:str consul_fallback.ca_file:str consul_fallback.cert_file:str consul_fallback.key_file:str
    consul_fallback.server_name:str
    limits.kv_max_value_size:int limits.txn_max_req_len:int
    tls.defaults.ca_file:str tls.defaults.cert_file:str tls.defaults.key_file:str
    tls.defaults.verify_incoming:bool tls.https.ca_file:str tls.https.cert_file:str tls.https.key_file:str
    tls.https.verify_incoming:bool ports.grpc_tls:int tls.grpc.cert_file:str tls.grpc.key_file:str
    tls.defaults.ca_path:str tls.defaults.verify_server_hostname:bool tls.internal_rpc.ca_file:str
    tls.internal_rpc.ca_path:str tls.internal_rpc.cert_file:str tls.internal_rpc.key_file:str
    tls.internal_rpc.verify_incoming:bool tls.internal_rpc.verify_server_hostname:bool
    auto_encrypt.tls:bool auto_encrypt.allow_tls:bool
    connect.ca_config.cluster_id:str
    retry_join_wan:list start_join_wan:list retry_interval_wan:duration retry_max_wan:int ports.serf_wan:int
    advertise_addr_wan:str advertise_addr_wan_ipv4:str advertise_addr_wan_ipv6:str federation.dialable:bool
"""

NOT_NEEDED = {
    "agents send heartbeats to the servers; there is no gossip": """
        gossip_lan.gossip_nodes:int gossip_lan.gossip_interval:duration gossip_lan.probe_interval:duration
        gossip_lan.probe_timeout:duration gossip_lan.suspicion_mult:int gossip_lan.retransmit_mult:int
        gossip_wan.gossip_nodes:int gossip_wan.gossip_interval:duration gossip_wan.probe_interval:duration
        gossip_wan.probe_timeout:duration gossip_wan.suspicion_mult:int gossip_wan.retransmit_mult:int
        serf_lan:str serf_wan:str reconnect_timeout_wan:duration disable_keyring_file:bool
        encrypt_verify_incoming:bool encrypt_verify_outgoing:bool
    """,
    "only hosts with the `encrypt` key or a join token can join": """
        serf_lan_allowed_cidrs:list serf_wan_allowed_cidrs:list
    """,
    "nodes always use mutual TLS, with certificates that they get when they join": """
        auto_encrypt.dns_san:list auto_encrypt.ip_san:list tls.defaults.verify_outgoing:bool server_name:str
        tls.internal_rpc.tls_min_version:str tls.internal_rpc.tls_cipher_suites:str
        tls.internal_rpc.verify_outgoing:bool tls.https.verify_outgoing:bool
        tls.internal_rpc.use_auto_cert:bool tls.defaults.use_auto_cert:bool tls.https.use_auto_cert:bool
        tls.https.verify_server_hostname:bool tls_prefer_server_cipher_suites:bool
    """,
    "local Envoys get their configuration over loopback and authenticate with an ACL token": """
        tls.grpc.ca_file:str tls.grpc.ca_path:str tls.grpc.tls_min_version:str
        tls.grpc.tls_cipher_suites:str
        tls.grpc.verify_incoming:bool tls.grpc.verify_server_hostname:bool tls.grpc.verify_outgoing:bool
        tls.grpc.use_auto_cert:bool
        xds.update_max_per_second:number
    """,
    "the servers of federated datacenters connect to each other directly": "primary_gateways_interval:duration",
    "the service mesh is always on": "connect.enabled:bool",
    "the CA chooses its own key types and lifetimes": """
        connect.ca_config.rotation_period:duration connect.ca_config.root_cert_ttl:duration
        connect.ca_config.intermediate_cert_ttl:duration connect.ca_config.private_key_type:str
        connect.ca_config.private_key_bits:int connect.ca_config.csr_max_per_second:number
        connect.ca_config.csr_max_concurrent:int connect.ca_config.skip_validation:bool
        connect.test_ca_leaf_root_change_spread:duration
    """,
    "the web UI is always served at /ui and has built-in metrics": """
        ui_config.enabled:bool ui_config.dir:str ui_config.metrics_provider:str
        ui_config.metrics_provider_files:list ui_config.metrics_provider_options_json:str
        ui_config.metrics_proxy.base_url:str ui_config.metrics_proxy.add_headers:tables
        ui_config.metrics_proxy.path_allowlist:list ui_config.dashboard_url_templates:map
    """,
    "raft timings are set in the `[raft]` section of cluster.toml": """
        performance.raft_multiplier:int protocol:int raft_protocol:int raft_snapshot_threshold:int
        raft_snapshot_interval:duration raft_trailing_logs:int raft_boltdb.NoFreelistSync:bool
        raft_logstore.backend:str raft_logstore.disable_log_cache:bool raft_logstore.verification.enabled:bool
        raft_logstore.verification.interval:duration raft_logstore.boltdb.no_freelist_sync:bool
        raft_logstore.wal.segment_size_mb:int raft_prevote_disabled:bool server_rejoin_age_max:duration
    """,
    "requests are retried during elections, with built-in timeouts": """
        performance.leave_drain_time:duration performance.rpc_hold_timeout:duration limits.rpc_client_timeout:duration
        limits.https_handshake_timeout:duration performance.grpc_keepalive_interval:duration
        performance.grpc_keepalive_timeout:duration
    """,
    "secondary datacenters always replicate global tokens": "acl.enable_token_replication:bool",
    "ACL changes take effect within a second": "acl.policy_ttl:duration acl.role_ttl:duration",
    "metrics are served at /v1/agent/metrics, also in Prometheus format": """
        telemetry.prometheus_retention_time:duration telemetry.disable_hostname:bool telemetry.filter_default:bool
        telemetry.prefix_filter:list telemetry.retry_failed_connection:bool telemetry.enable_host_metrics:bool
        telemetry.disable_per_tenancy_usage_metrics:bool
    """,
    "DNS responses are always compressed, truncated if too long, and served from this node's own state": """
        dns_config.allow_stale:bool dns_config.disable_compression:bool dns_config.enable_truncate:bool
        dns_config.use_cache:bool dns_config.cache_max_age:duration dns_config.recursor_strategy:str
        dns_config.soa.refresh:int dns_config.soa.retry:int dns_config.soa.expire:int
        dns_config.soa.min_ttl:int
    """,
    "each blocking query sets its own wait time": "default_query_time:duration max_query_time:duration",
    "an agent syncs with the servers automatically": """
        cache.entry_fetch_max_burst:int cache.entry_fetch_rate:number use_streaming_backend:bool
        rpc.enable_streaming:bool http_config.use_cache:bool discovery_max_stale:duration
        check_update_interval:duration
        enable_central_service_config:bool ae_interval:duration check_reap_interval:duration
        check_deregister_interval_min:duration
    """,
    "an agent leaves the cluster with `lictor leave`, and rejoins when it is started": """
        skip_leave_on_interrupt:bool rejoin_after_leave:bool
    """,
    "a peer's services cannot be registered in the catalog: they are read from the peer": """
        peering.test_allow_peer_registrations:bool
    """,
    "it is for Consul Enterprise, and has no effect in Consul's community edition either": """
        read_replica:bool non_voting_server:bool segments:tables segment:str partition:str
        acl.tokens.managed_service_provider:tables acl.msp_disable_bootstrap:bool dns_config.prefer_namespace:bool
        audit.enabled:bool audit.sink:any license_path:str autopilot.disable_upgrade_migration:bool
        autopilot.redundancy_zone_tag:str autopilot.upgrade_version_tag:str
    """,
    "an agent always reports its own version": """
        version:str version_prerelease:str version_metadata:str revision:str build_date:str
    """,
    "Lictor has no such feature": """
        acl_enforce_version_8:bool
        disable_anonymous_signature:bool disable_update_check:bool disable_coordinates:bool
        disable_host_node_id:bool disable_http_unprintable_char_filter:bool
        license_poll_base_time:duration license_poll_max_time:duration license_update_base_time:duration
        license_update_max_time:duration reporting.license.enabled:bool enable_debug:bool
        sync_coordinate_interval_min:duration sync_coordinate_rate_target:number segment_limit:int
        segment_name_limit:int experiments:list locality.region:str
        ports.expose_min_port:int ports.expose_max_port:int ports.proxy_min_port:int ports.proxy_max_port:int
    """,
}

UNSUPPORTED = {
    "the web UI is always at /ui: remove the key": "ui_config.content_path:str",
    "federation through mesh gateways is not supported: use retry_join_wan, with the servers' addresses": """
        primary_gateways:list connect.enable_mesh_gateway_wan_federation:bool
    """,
    "only the built-in CA is supported: remove the key": """
        connect.ca_provider:str connect.ca_config.private_key:str connect.ca_config.root_cert:str
        connect.enable_serverless_plugin:bool
    """,
    "hosts join with the `encrypt` key, or with a token from `lictor join-token create`": """
        auto_config.enabled:bool auto_config.intro_token:str auto_config.intro_token_file:str
        auto_config.server_addresses:list auto_config.dns_sans:list auto_config.ip_sans:list
        auto_config.authorization:any cloud.resource_id:str cloud.client_id:str cloud.client_secret:str
        cloud.hostname:str cloud.auth_url:str cloud.scada_address:str cloud.node_id:str cloud.node_name:str
    """,
    "run backups as a separate process: lictor snapshot agent": "snapshot_agent:any",
    "metrics are not pushed: have Prometheus or a statsd exporter scrape /v1/agent/metrics": """
        telemetry.statsd_address:str telemetry.statsite_address:str telemetry.dogstatsd_addr:str
        telemetry.dogstatsd_tags:list telemetry.metrics_prefix:str telemetry.circonus_api_app:str
        telemetry.circonus_api_token:str telemetry.circonus_api_url:str telemetry.circonus_broker_id:str
        telemetry.circonus_broker_select_tag:str telemetry.circonus_check_display_name:str
        telemetry.circonus_check_force_metric_activation:str telemetry.circonus_check_id:str
        telemetry.circonus_check_instance_id:str telemetry.circonus_check_search_tag:str
        telemetry.circonus_check_tags:str telemetry.circonus_submission_interval:duration
        telemetry.circonus_submission_url:str
    """,
    "do this in a reverse proxy in front of the API, or use ACLs: docs/tasks/acl.md": """
        http_config.block_endpoints:list http_config.allow_write_http_from:list http_config.response_headers:map
    """,
    "the API has a built-in limit: remove the key": """
        http_config.max_header_bytes:int limits.rpc_rate:number limits.rpc_max_burst:int
        limits.rpc_max_conns_per_client:int
    """,
    "servers limit concurrent requests, not the request rate: remove the key": """
        limits.request_limits.mode:str limits.request_limits.read_rate:number limits.request_limits.write_rate:number
    """,
    "limit the number of records with dns_config.udp_answer_limit": "dns_config.a_record_limit:int",
    "TLS 1.2 and newer are served, with OpenSSL's default ciphers: remove the key": """
        tls.defaults.tls_min_version:str tls.https.tls_min_version:str tls.defaults.tls_cipher_suites:str
        tls.https.tls_cipher_suites:str
    """,
    "specify a single file with ca_file": "tls.https.ca_path:str",
    "set OutputMaxSize on each check": "check_output_max_size:int",
    "check output is stored in the catalog: make the checks print nothing": "discard_check_output:bool",
    "set tls_server_name or tls_skip_verify on the checks": "enable_agent_tls_for_checks:bool",
    "node metadata is available in the catalog, not in DNS": "dns_config.enable_additional_node_meta_txt:bool",
    "an agent does not run remote commands: use ssh": "disable_remote_exec:bool",
    "Connect.SidecarService uses ports 21000 to 21255: set its port explicitly": """
        ports.sidecar_min_port:int ports.sidecar_max_port:int
    """,
    "the socket belongs to the agent's user and group, mode 0660": """
        unix_sockets.user:str unix_sockets.group:str unix_sockets.mode:str
    """,
    "use reconnect_timeout, which applies to all nodes": "advertise_reconnect_timeout:duration",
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
"""Values of unsupported keys that are accepted, because they match what Lictor does anyway.

An unsupported key that is not listed here accepts only false, 0 and empty values.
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
    """How one key is handled.

    For a copied key, ``text`` is the ``cluster.toml`` key, in which ``node`` stands for the node's own section. For a
    key that is not needed, it is the reason. For an unsupported key, it is the alternative.
    """

    kind: str
    handling: Literal["copied", "read", "not needed", "unsupported"]
    text: str = ""


def _parse_specs(
    specs: str, handling: Literal["copied", "read", "not needed", "unsupported"], text: str
) -> Iterator[tuple[str, Key]]:
    for spec in specs.split():
        name, _, kind = spec.partition(":")
        yield name, Key(kind, handling, text)


def _copied_keys() -> Iterator[tuple[str, Key]]:
    tables: dict[str, type[msgspec.Struct]] = {
        "cluster": ClusterConfig,
        "dns": DnsSettings,
        "limits": Limits,
        "liveness": Liveness,
        "node": NodeConfig,
    }
    kinds = {str: "str", bool: "bool", int: "int", float: "duration", tuple: "list", dict: "map"}
    for table, struct in tables.items():
        for _, key, type_, setting in settings_of(struct):
            if setting.consul:
                yield setting.consul, Key(kinds[get_origin(type_) or type_], "copied", f"{table}.{key}")


def _all_keys() -> Iterator[tuple[str, Key]]:
    yield from _parse_specs(READ, "read", "")
    yield from _copied_keys()
    for reason, specs in NOT_NEEDED.items():
        yield from _parse_specs(specs, "not needed", reason)
    for alternative, specs in UNSUPPORTED.items():
        yield from _parse_specs(specs, "unsupported", alternative)


KEYS: Mapping[str, Key] = dict(_all_keys())
"""Every key by its full name, such as ``dns_config.node_ttl``."""
TABLES = frozenset(name[:position] for name in KEYS for position, character in enumerate(name) if character == ".")
"""The tables that contain nested keys."""
