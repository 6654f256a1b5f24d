"""The previous release's tests that cannot apply. Review this list with each release.

A test of changed behavior belongs here only if the upgrade notes describe the change.
"""

_IN_PROCESS = "it runs an older release beside the code in pytest's process, and never the current program"
_OLD_IMPORTER = "its own release's importer renames a node to another case, which a new cluster ignores"

EXCLUSIONS = {
    "test_demo.py::test_readmes_first_command_from_a_fresh_clone_as_a_plain_user": "it installs its own release",
    "test_first_day.py::test_checks_and_faults_know_the_users_sidecars": (
        "it expects intentions check to print Denied for calls that succeed"
    ),
    "test_import_from_consul.py::test_a_node_that_is_renamed_by_its_id_stays_registered": _OLD_IMPORTER,
    "test_import_from_consul.py::test_a_replaced_node_or_entry_leaves_nothing_behind": _OLD_IMPORTER,
    "test_join_released.py": _IN_PROCESS,
    "test_mixed_releases.py": _IN_PROCESS,
    "test_peered_upgrade.py": "it waits for the agents to report its own version",
    "test_proxy_metrics_page.py::test_documented_metrics_match_exported_metrics": (
        "it compares the current source with the list of metrics that it imports from its own release"
    ),
    "test_rollback.py": _IN_PROCESS,
    "test_upgrade_preview.py": _IN_PROCESS,
}
"""The reason for each file or test of ``tests/e2e``."""
