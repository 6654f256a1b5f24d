"""The previous release's tests that cannot apply. Review this list with each release.

A test of changed behavior belongs here only if the upgrade guide describes the change.
"""

_IN_PROCESS = "it runs an older release beside the code in pytest's process, and never the current program"
_OLD_PROGRAM = "it needs running programs of a release that is no longer supported"
_NORMALIZED = "it expects the application to get a normalized path"

EXCLUSIONS = {
    "authorization/test_least_privilege_page.py": "it expects the table of `intentions learn` without a note",
    "consul/test_real_consul.py::test_consul_data_is_migrated": "it imports after a restore, which needs -overwrite",
    "envoy/test_proxy_comparison.py::test_a_seed_shows_no_difference[18]": _NORMALIZED,
    "envoy/test_proxy_comparison.py::test_a_seed_shows_no_difference[2027161]": _NORMALIZED,
    "envoy/test_proxy_comparison.py::test_both_proxies_normalize_paths_alike": _NORMALIZED,
    "envoy/test_proxy_comparison.py::test_paths_are_normalized_for_whom_a_permission_covers": _NORMALIZED,
    "local_cluster/test_cluster_from_file.py::test_a_check_with_a_long_interval_does_not_delay_a_start": (
        "it expects an hourly script to run six times within seconds"
    ),
    "local_cluster/test_demo.py::test_readmes_first_command_from_a_fresh_clone_as_a_plain_user": (
        "it installs its own release"
    ),
    "local_cluster/test_walkthrough.py::test_the_walkthrough_line_by_line": (
        "it expects no line `Enforced on 1 proxy` after a deleted intention"
    ),
    "servers/test_moved_hosts.py::test_a_moved_host_leaves_the_hosts_that_join_later_guarded[release1]": _OLD_PROGRAM,
    "servers/test_moved_hosts.py::test_rebuilds_with_both_settings_changed_lift_no_denial[built-in-release3]": (
        _OLD_PROGRAM
    ),
    "servers/test_server_replacement.py::test_all_servers_are_replaced_without_losing_a_write_or_a_call[upgraded": (
        _OLD_PROGRAM
    ),
    "telemetry/test_proxy_metrics_page.py::test_documented_metrics_match_exported_metrics": (
        "it compares the current source with the list of metrics that it imports from its own release"
    ),
    "trust/test_agent_certificates.py::test_hosts_with_certificates_join_beside_the_previous": _OLD_PROGRAM,
    "trust/test_encrypt_alone.py::test_datacenters_of_the_previous_release_stay_linked": _OLD_PROGRAM,
    "trust/test_secure.py": _OLD_PROGRAM,
    "upgrades/test_access_settings.py": _OLD_PROGRAM,
    "upgrades/test_mixed_agents.py": _OLD_PROGRAM,
    "upgrades/test_mixed_releases.py": _IN_PROCESS,
    "upgrades/test_new_defaults.py": "it turns off a default that now always applies",
    "upgrades/test_peered_upgrade.py": _OLD_PROGRAM,
    "upgrades/test_rejected_nodes.py": _IN_PROCESS,
    "upgrades/test_rejected_proxies.py": _OLD_PROGRAM,
    "upgrades/test_rollback.py": _IN_PROCESS,
    "upgrades/test_running_envoys.py": _OLD_PROGRAM,
}
"""The reason for each file or test of ``tests/e2e``."""
