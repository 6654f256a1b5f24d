"""The keys that are applied or not needed, and have no row: each has another test, or a reason why it has none."""

_CERTIFICATES = "e2e/trust/test_agent_certificates.py::"
_ENCRYPT = "e2e/trust/test_encrypt_alone.py::"
_SETTINGS = "e2e/consul/test_settings.py::"
_WITHOUT_ENCRYPT = _CERTIFICATES + "test_certificates_and_auto_encrypt_replace_encrypt"
_AUTO_ENCRYPT = _CERTIFICATES + "test_auto_encrypt_gives_a_client_agent_its_certificate_for_https"
_VERIFYING = _ENCRYPT + "test_a_verifying_client_joins_only_a_server_from_its_ca"
_CLIENT_PROOF = _ENCRYPT + "test_a_client_needs_a_certificate_or_a_join_token"
_GIVING_UP = _SETTINGS + "test_an_agent_gives_up_after_retry_max_intervals"
_GIVING_UP_WAN = _SETTINGS + "test_a_server_gives_up_after_retry_max_wan_intervals"
_SECONDARY = _SETTINGS + "test_a_secondary_replicates_with_the_token_in_its_file"
_SYSLOG = "e2e/telemetry/test_operator_scripts.py::test_syslog_lines_have_the_programs_name"
_VAULT = "e2e/trust/test_external_ca.py::test_a_consul_configuration_takes_effect_once_the_cluster_is_secured"
_FALLBACK_TLS = (
    "unit/node/multicluster/consul_fallback/test_consul_fallback_tls.py::"
    "test_each_error_names_the_setting_that_fixes_it"
)

ELSEWHERE = {
    "server": _WITHOUT_ENCRYPT,
    "bootstrap_expect": _WITHOUT_ENCRYPT,
    "acl.tokens.agent": _WITHOUT_ENCRYPT,
    "bootstrap": _AUTO_ENCRYPT,
    "auto_encrypt.tls": _AUTO_ENCRYPT,
    "auto_encrypt.allow_tls": _AUTO_ENCRYPT,
    "join_token_file": _CLIENT_PROOF,
    "tls.internal_rpc.verify_incoming": _CLIENT_PROOF,
    "tls.defaults.verify_outgoing": _VERIFYING,
    "tls.defaults.verify_server_hostname": _VERIFYING,
    "tls.internal_rpc.verify_outgoing": _VERIFYING,
    "tls.internal_rpc.verify_server_hostname": _VERIFYING,
    "retry_max": _GIVING_UP,
    "retry_interval": _GIVING_UP,
    "retry_max_wan": _GIVING_UP_WAN,
    "retry_interval_wan": _GIVING_UP_WAN,
    "enable_syslog": _SYSLOG,
    "syslog_facility": _SYSLOG,
    "connect.ca_provider": _VAULT,
    "connect.ca_config.intermediate_cert_ttl": _VAULT,
    "acl.tokens.initial_management": (
        "e2e/trust/test_configured_tokens.py::test_a_replaced_management_token_is_not_stored_and_locks_nobody_out"
    ),
    "auto_reload_config": (
        "e2e/trust/test_reloaded_certificates.py::"
        "test_auto_reload_config_follows_a_renewed_certificate_and_a_removed_ca"
    ),
    "enable_agent_tls_for_checks": (
        "e2e/consul/test_check_certificates.py::"
        "test_a_reload_changes_the_certificate_and_external_checks_present_none"
    ),
    "enable_local_script_checks": (
        "unit/node/agent/test_local_scripts.py::test_the_script_of_a_sidecar_in_a_file_runs_until_the_setting_is_turned_off"
    ),
    "primary_datacenter": _SECONDARY,
    "acl.tokens.replication": _SECONDARY,
    "reconnect_timeout": (
        "unit/node/server/duties/test_leader_duties.py::test_a_failed_node_is_deregistered_after_reconnect_timeout"
    ),
    "dns_config.max_stale": _SETTINGS + "test_dns_fails_without_servers_only_after_max_stale",
    "performance.raft_multiplier": _SETTINGS + "test_raft_multiplier_delays_an_election",
    **{
        f"consul_fallback.{name}": _FALLBACK_TLS
        for name in ("address", "ca_file", "cert_file", "key_file", "server_name")
    },
}
"""For each key, a test that sets it and observes its effect: ``FILE::FUNCTION``, below ``tests/``."""

UNOBSERVABLE = {
    "Consul replaces the value with its own (NonUserSource, DefaultConsulSource and the version's source).": """
        ae_interval check_reap_interval check_deregister_interval_min sync_coordinate_interval_min
        sync_coordinate_rate_target segment_name_limit connect.test_ca_leaf_root_change_spread
        peering.test_allow_peer_registrations consul version version_prerelease version_metadata revision build_date
    """,
    "Current Consul accepts the key, and no longer uses it.": """
        acl_enforce_version_8 acl.disabled_ttl acl_disabled_ttl tls_prefer_server_cipher_suites ports.proxy_min_port
        ports.proxy_max_port connect.ca_config.rotation_period connect.ca_config.skip_validation
        telemetry.disable_compat_1.9 tls.https.verify_outgoing
    """,
    "Consul rejects the key in this table, so no working file depends on it.": """
        tls.defaults.use_auto_cert tls.internal_rpc.use_auto_cert tls.https.use_auto_cert tls.grpc.verify_outgoing
        tls.https.verify_server_hostname tls.grpc.verify_server_hostname
    """,
    "Only Consul Enterprise, or another of its programs, reads the key.": """
        acl.tokens.managed_service_provider acl.msp_disable_bootstrap dns_config.prefer_namespace license_path
        autopilot.disable_upgrade_migration autopilot.upgrade_version_tag global_registry reporting segment_limit
        license_poll_base_time license_poll_max_time license_update_base_time license_update_max_time snapshot_agent
        telemetry.disable_per_tenancy_usage_metrics
    """,
    "It has an effect only together with a key that Lictor rejects or warns of.": """
        auto_config.intro_token auto_config.intro_token_file auto_config.server_addresses auto_config.dns_sans
        auto_config.ip_sans primary_gateways_interval ui_config.metrics_provider_files
        ui_config.metrics_provider_options_json ui_config.metrics_proxy.add_headers
        ui_config.metrics_proxy.path_allowlist telemetry.retry_failed_connection
    """,
    "It tunes gossip. Lictor has none, and no check, session or lock depends on this part of it.": """
        gossip_lan.gossip_nodes gossip_lan.gossip_interval gossip_lan.retransmit_mult gossip_wan.gossip_nodes
        gossip_wan.gossip_interval gossip_wan.retransmit_mult disable_keyring_file
    """,
    "It concerns the protocol between Consul's agents, which no client speaks. Lictor's always has TLS 1.3.": """
        protocol server_name tls.internal_rpc.tls_cipher_suites tls.internal_rpc.tls_min_version
    """,
    "It tunes the storage and the elections of Consul's Raft library. No response depends on it.": """
        raft_protocol raft_snapshot_threshold raft_snapshot_interval raft_trailing_logs raft_boltdb raft_logstore
        raft_prevote_disabled
    """,
    "It tunes how Consul's agents share load, or copy data that Lictor's servers push. The data is the same.": """
        dns_config.use_cache dns_config.cache_max_age cache.entry_fetch_max_burst cache.entry_fetch_rate
        use_streaming_backend rpc.enable_streaming performance.enable_xds_load_balancing
        enable_xds_load_balancing federation_state_anti_entropy_sync_interval
    """,
    "It limits what Consul sends to HashiCorp. Lictor never contacts its makers.": """
        disable_update_check disable_anonymous_signature
    """,
}
"""The keys, by the reason why no client can observe their effect."""
