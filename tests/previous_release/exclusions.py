"""The previous release's tests that cannot apply. Review this list with each release.

A test of changed behavior belongs here only if the upgrade notes describe the change.
"""

_IN_PROCESS = "it runs an older release beside the code in pytest's process, and never the current program"
_INTERNAL = "it names internal modules, which have moved"
_PID_FILE = "it deletes the PID file of a removed sidecar, which `services remove` has already done"
_NO_APP = "it expects a healthy sidecar without an application, but its new cluster has the default wait-for-app"

EXCLUSIONS = {
    "test_advice_cluster.py::test_check_examines_a_host_that_has_a_warning": "status now prints the fix itself",
    "test_demo.py::test_readmes_first_command_from_a_fresh_clone_as_a_plain_user": "it installs its own release",
    "test_envoy_registered.py::test_a_registered_sidecar_outlives_its_envoy": _NO_APP,
    "test_federation_processes.py::test_a_cluster_without_links_loads_no_link_code": _INTERNAL,
    "test_join_released.py": _IN_PROCESS,
    "test_mixed_releases.py": _IN_PROCESS,
    "test_peered_upgrade.py": "it waits for the agents to report its own version",
    "test_pyconsul_suite.py": _INTERNAL,
    "test_raft_recover.py::test_a_damaged_server_recovers_with_the_suggested_command": "the server repairs itself",
    "test_rollback.py": _IN_PROCESS,
    "test_settings.py::test_an_upgrade_and_its_rollback_keep_the_settings[kubernetes]": _INTERNAL,
    "test_setup.py::test_a_server_allows_one_host_another_service": _PID_FILE,
    "test_setup.py::test_flags_change_only_their_part_of_a_definition": _PID_FILE,
    "test_setup.py::test_removing_a_service_from_a_server_deletes_its_token": _PID_FILE,
    "test_upgrade_preview.py": _IN_PROCESS,
}
"""The reason for each file or test of ``tests/e2e``."""
