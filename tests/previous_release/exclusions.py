"""The previous release's tests that cannot apply. Review this list with each release.

A test of changed behavior belongs here only if the upgrade notes describe the change.
"""

_IN_PROCESS = "it runs an older release beside the code in pytest's process, and never the current program"
_ONE_REMEDY = "status now advises one command for a local cluster without a quorum"

EXCLUSIONS = {
    "diagnosis/test_advice_cluster.py::test_cluster_up_and_resume_restore_the_quorum": _ONE_REMEDY,
    "envoy/test_proxy_comparison.py::test_callers_treat_a_failing_instance_alike[outage-hang]": (
        "it looks for a route among Envoy's listeners, and the routes are now shared"
    ),
    "local_cluster/test_any_node.py::test_a_partition_outlasts_restarts_until_the_advised_command": _ONE_REMEDY,
    "local_cluster/test_demo.py::test_readmes_first_command_from_a_fresh_clone_as_a_plain_user": (
        "it installs its own release"
    ),
    "servers/test_raft_operators.py::test_servers_that_leave_are_not_members_until_restarted": (
        "it expects no note about the local cluster of another directory"
    ),
    "telemetry/test_proxy_metrics_page.py::test_documented_metrics_match_exported_metrics": (
        "it compares the current source with the list of metrics that it imports from its own release"
    ),
    "upgrades/test_join_released.py": _IN_PROCESS,
    "upgrades/test_mixed_releases.py": _IN_PROCESS,
    "upgrades/test_peered_upgrade.py": "it waits for the agents to report its own version",
    "upgrades/test_rollback.py": _IN_PROCESS,
    "upgrades/test_running_envoys.py": "it rolls back by two releases",
    "upgrades/test_upgrade_preview.py": _IN_PROCESS,
}
"""The reason for each file or test of ``tests/e2e``."""
