"""The previous release's tests that cannot apply. Review this list with each release.

A test of changed behavior belongs here only if the upgrade guide describes the change.
"""

_IN_PROCESS = "it runs an older release beside the code in pytest's process, and never the current program"
_RETIRED_DEFAULT = "it turns off a default that now always applies"
_OLD_PROGRAM = "it needs running programs of a release that is no longer supported"
_LAST_RESORT = "it expects calls to an instance that fails its check"
_FOLLOWS_SERVERS = "a client agent now follows its servers' ACL settings, so there is no difference to report"

EXCLUSIONS = {
    "trust/test_client_access_settings.py::test_a_client_with_acls_denies_by_default": _FOLLOWS_SERVERS,
    "trust/test_client_access_settings.py::test_a_client_without_acls_is_reported": _FOLLOWS_SERVERS,
    "trust/test_agent_certificates.py::test_encrypt_and_a_client_certificate_admit_no_server": (
        "its client joins with only encrypt, which servers that verify certificates now reject"
    ),
    "trust/test_agent_certificates.py::test_hosts_with_certificates_join_beside_the_previous": _OLD_PROGRAM,
    "trust/test_secure.py": _OLD_PROGRAM,
    "envoy/test_both_proxies.py::test_scenario[panic routing": _LAST_RESORT,
    "envoy/test_proxy_comparison.py::test_a_seed_shows_no_difference": _LAST_RESORT,
    "envoy/test_proxy_comparison.py::test_the_rules_that_the_proxies_have_read_differently": _LAST_RESORT,
    "envoy/test_both_proxies.py::test_scenario[a Destination behind": (
        "it expects a finding to speak of a current sidecar, although no older one is accepted"
    ),
    "diagnosis/test_failed_calls.py::test_a_job_is_a_problem_only_if_it_has_failed[false]": (
        "a failed job is now critical, which status reports instead of its upstreams"
    ),
    "local_cluster/test_cluster_from_file.py::test_a_check_with_a_long_interval_does_not_delay_a_start_unless": (
        "a critical script check now runs again before its interval ends"
    ),
    "agents/test_settings.py::test_an_upgrade_and_its_rollback_keep_the_settings": _OLD_PROGRAM,
    "servers/test_disaster_recovery.py::test_the_first_server_of_0_5_0_keeps_its_edited_token": _OLD_PROGRAM,
    "outages/test_status.py::test_an_older_agent_that_waits_for_a_lost_index": _OLD_PROGRAM,
    "servers/test_server_replacement.py::test_all_servers_are_replaced_without_losing_a_write_or_a_call[upgraded": (
        _OLD_PROGRAM
    ),
    "agents/test_agent_returns.py": _RETIRED_DEFAULT,
    "envoy/test_envoy_callees.py::test_only_calls_to_a_revoked_instance_are_closed": _RETIRED_DEFAULT,
    "envoy/test_envoy_callees.py::test_a_restarted_agent_still_closes_only_the_calls_to_one_instance": (
        _RETIRED_DEFAULT
    ),
    "envoy/test_envoy_registered.py::test_a_registered_sidecar_outlives_its_envoy": _RETIRED_DEFAULT,
    "envoy/test_envoy_requests_withdrawn.py::test_in_flight_requests_at_a_deregistered_instance_are_aborted": (
        _RETIRED_DEFAULT
    ),
    "envoy/test_envoy_withdrawal.py::test_a_deregistered_instances_envoy_closes_its_calls": _RETIRED_DEFAULT,
    "gateways/test_egress_deregistration.py": _RETIRED_DEFAULT,
    "upgrades/test_new_defaults.py": _RETIRED_DEFAULT,
    "local_cluster/test_impatient_user.py::test_down_deletes_only_the_certificates_that_nodes_of_0_12": (
        _OLD_PROGRAM
    ),
    "local_cluster/test_demo.py::test_readmes_first_command_from_a_fresh_clone_as_a_plain_user": (
        "it installs its own release"
    ),
    "local_cluster/test_resizing.py::test_flags_resize_a_cluster_and_keep_its_data": (
        "on a fast machine, it reads within the leader's lease, and then fails with its own release too"
    ),
    "telemetry/test_proxy_metrics_page.py::test_documented_metrics_match_exported_metrics": (
        "it compares the current source with the list of metrics that it imports from its own release"
    ),
    "upgrades/test_external_authz_upgrade.py": _OLD_PROGRAM,
    "upgrades/test_mixed_agents.py": _OLD_PROGRAM,
    "upgrades/test_name_case.py": _OLD_PROGRAM,
    "upgrades/test_join_released.py": _IN_PROCESS,
    "upgrades/test_mixed_releases.py": _IN_PROCESS,
    "upgrades/test_peered_upgrade.py": "it waits for the agents to report its own version",
    "upgrades/test_rollback.py": _IN_PROCESS,
    "upgrades/test_running_envoys.py": _OLD_PROGRAM,
    "upgrades/test_upgrade_preview.py": _IN_PROCESS,
}
"""The reason for each file or test of ``tests/e2e``."""
