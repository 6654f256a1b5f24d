"""The previous release's tests that cannot apply. Review this list with each release.

A test of changed behavior belongs here only if the upgrade guide describes the change.
"""

_IN_PROCESS = "it runs an older release beside the code in pytest's process, and never the current program"
_OLD_PROGRAM = "it needs running programs of a release that is no longer supported"

EXCLUSIONS = {
    "authorization/test_learn_cluster.py": "it expects learn to allow a whole service because of one ambiguous path",
    "commands/test_apply_before_finalizing.py": _OLD_PROGRAM,
    "datacenters/test_linked_revocations.py": _IN_PROCESS,
    "envoy/test_envoy_jwt.py::test_head_needs_the_jwt_of_get": "it expects a later allow to exempt HEAD from a JWT",
    "local_cluster/test_tutorial.py": "its tutorial lacks the line that an intention with permissions now prints",
    "local_cluster/test_demo.py::test_readmes_first_command_from_a_fresh_clone_as_a_plain_user": (
        "it installs its own release"
    ),
    "servers/test_moved_hosts.py::test_a_moved_host_leaves_the_hosts_that_join_later_guarded[release1]": _OLD_PROGRAM,
    "servers/test_moved_hosts.py::test_rebuilds_with_both_settings_changed_lift_no_denial[built-in-release3]": (
        _OLD_PROGRAM
    ),
    "servers/test_server_replacement.py::test_all_servers_are_replaced_without_losing_a_write_or_a_call[upgraded": (
        _OLD_PROGRAM
    ),
    "sidecars/test_app_start.py::test_a_new_cluster_waits_for_the_app": (
        "it compares a check's whole output, which now ends with the address that the sidecar dials"
    ),
    "telemetry/test_proxy_metrics_page.py::test_documented_metrics_match_exported_metrics": (
        "it compares the current source with the list of metrics that it imports from its own release"
    ),
    "trust/test_agent_certificates.py::test_hosts_with_certificates_join_beside_the_previous": _OLD_PROGRAM,
    "trust/test_encrypt_alone.py::test_datacenters_of_the_previous_release_stay_linked": _OLD_PROGRAM,
    "trust/test_secure.py": _OLD_PROGRAM,
    "upgrades/test_mixed_agents.py": _OLD_PROGRAM,
    "upgrades/test_mixed_releases.py": _IN_PROCESS,
    "upgrades/test_new_defaults.py": _OLD_PROGRAM,
    "upgrades/test_peered_upgrade.py": _OLD_PROGRAM,
    "upgrades/test_rejected_nodes.py": _IN_PROCESS,
    "upgrades/test_rejected_proxies.py": _OLD_PROGRAM,
    "upgrades/test_rollback.py": _IN_PROCESS,
    "upgrades/test_running_envoys.py": _OLD_PROGRAM,
}
"""The reason for each file or test of ``tests/e2e``."""
