"""The previous release's tests that cannot apply. Review this list with each release.

A test of changed behavior belongs here only if the upgrade notes describe the change.
"""

_IN_PROCESS = "it runs an older release beside the code in pytest's process, and never the current program"
_REPORT = "it compares the text of an exploration's report, which has changed"
_SERVER_ID = "it takes a server's name from `ID`, which is now the node ID"

EXCLUSIONS = {
    "test_demo.py::test_readmes_first_command_from_a_fresh_clone_as_a_plain_user": "it installs its own release",
    "test_join_released.py": _IN_PROCESS,
    "test_mixed_releases.py": _IN_PROCESS,
    "test_peered_upgrade.py": "it waits for the agents to report its own version",
    "test_proxy_metrics_page.py::test_documented_metrics_match_exported_metrics": (
        "it compares the current source with the list of metrics that it imports from its own release"
    ),
    "test_pytest_projects.py::test_the_fixed_shop_passes": _REPORT,
    "test_pytest_projects.py::test_the_readmes_test_finds_the_retry_bug": _REPORT,
    "test_raft_operators.py": _SERVER_ID,
    "test_raft_recover.py::test_a_damaged_server_repairs_itself_once_and_then_needs_the_suggested_command": (
        _SERVER_ID
    ),
    "test_rollback.py": _IN_PROCESS,
    "test_tutorial.py": _REPORT,
    "test_upgrade_preview.py": _IN_PROCESS,
}
"""The reason for each file or test of ``tests/e2e``."""
