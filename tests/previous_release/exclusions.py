"""The previous release's tests that cannot apply. Review this list with each release.

A test of changed behavior belongs here only if the upgrade notes describe the change.
"""

_IN_PROCESS = "it runs an older release beside the code in pytest's process, and never the current program"
_PID_FILE = "it deletes the PID file of a removed sidecar, which `services remove` has already done"

EXCLUSIONS = {
    "test_demo.py::test_readmes_first_command_from_a_fresh_clone_as_a_plain_user": "it installs its own release",
    "test_join_released.py": _IN_PROCESS,
    "test_mixed_releases.py": _IN_PROCESS,
    "test_peered_upgrade.py": "it waits for the agents to report its own version",
    "test_rollback.py": _IN_PROCESS,
    "test_setup.py::test_a_server_allows_one_host_another_service": _PID_FILE,
    "test_setup.py::test_flags_change_only_their_part_of_a_definition": _PID_FILE,
    "test_setup.py::test_removing_a_service_from_a_server_deletes_its_token": _PID_FILE,
    "test_upgrade_preview.py": _IN_PROCESS,
}
"""The reason for each file or test of ``tests/e2e``."""
