"""Each guarantee in docs/concepts/cluster-and-failover.md has a test that checks it."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/concepts/cluster-and-failover.md"
GUARANTEE = re.compile(r"^\| \*\*(.+)\.\*\* \| (.*)\|$", re.MULTILINE)

CLUSTER = "tests/simulation/cluster/test_histories.py"
RAFT = "tests/simulation/test_slow_clusters.py"
LAGGING = "tests/e2e/servers/test_lagging_server.py"
DUTIES = "tests/unit/node/server/duties/test_leader_duties.py"
TIMERS = "tests/unit/node/server/duties/test_lock_delays_and_request_expiry.py"
CACHE = "tests/unit/node/agent/proxy_config/test_sidecar_cache.py"
LAG = "tests/unit/node/server/backend/test_lag.py"
REQUESTS = "tests/unit/raftstate/state/test_requests.py"
TESTS = {
    "An acknowledged write is not lost": (
        f"{CLUSTER}::test_no_seed_violates_an_invariant",
        "tests/e2e/servers/test_failures.py::test_everything_recovers_after_all_servers_are_killed_at_once",
    ),
    "A read sees every write that was acknowledged before it": (
        f"{CLUSTER}::test_no_seed_violates_an_invariant",
        "tests/simulation/test_simulation_seeds.py::test_ten_seeds_violate_no_invariant",
    ),
    "Stale reads work without a leader": (f"{LAGGING}::test_the_leader_serves_stale_reads_until_it_is_lost",),
    "A server that is behind hands its reads to the leader": (
        f"{LAGGING}::test_the_leader_serves_stale_reads_until_it_is_lost",
        f"{LAGGING}::test_a_subscription_moves_to_the_leader_and_back",
    ),
    "A majority elects a leader": (
        f"{RAFT}::test_a_slow_cluster_elects_a_leader",
        f"{CLUSTER}::test_a_slow_cluster_serves_requests_after_an_election",
    ),
    "Slowness causes no election": (
        f"{RAFT}::test_large_writes_on_narrow_links_cause_no_election",
        "tests/simulation/test_stalls.py::test_stalls_of_up_to_five_seconds_cause_no_election",
    ),
    "Removing a server leaves the others able to elect": (
        f"{RAFT}::test_the_last_server_is_elected_after_the_leaders_removal_was_lost",
    ),
    "Running agents and proxies follow a recovered cluster": (
        f"{CLUSTER}::test_everything_follows_the_cluster_after_an_outage",
    ),
    "A host follows only its own cluster, or one that was recovered from it": (
        "tests/e2e/servers/test_wrong_servers.py::test_a_host_refuses_empty_servers_until_they_take_it",
        "tests/e2e/servers/test_wrong_servers.py::test_a_host_does_not_return_to_an_abandoned_majority",
    ),
    "A restart takes no proxy back in time": (
        f"{CACHE}::test_a_running_sidecar_gets_nothing_older_than_the_files",
        f"{LAG}::test_a_starting_server_serves_the_leaders_state_until_it_has_caught_up",
    ),
    "A follower that lags never takes an agent back in time": (
        "tests/unit/node/agent/servers/test_incarnation.py::test_nothing_changes_until_a_leader_confirms_it",
    ),
    "A server that returns catches up": (f"{RAFT}::test_catching_up_sends_at_most_twice_the_data",),
    "A dead node turns critical": (
        f"{CLUSTER}::test_only_dead_nodes_fail_on_a_slow_cluster",
        f"{DUTIES}::test_frequent_elections_do_not_keep_a_dead_node_alive",
    ),
    "A live node stays passing": (f"{CLUSTER}::test_only_dead_nodes_fail_on_a_slow_cluster",),
    "A lock has one holder": (f"{CLUSTER}::test_no_seed_violates_an_invariant",),
    "`LockIndex` rises with each new holder": (
        "tests/unit/raftstate/state/test_lock_indexes.py::test_the_next_holder_gets_a_higher_value",
    ),
    "A session lasts for its TTL": (
        f"{DUTIES}::test_a_reelected_leader_gives_each_session_a_full_deadline",
        f"{DUTIES}::test_a_stalled_leader_blames_neither_nodes_nor_sessions",
    ),
    "The holder learns that its lock is lost": (f"{CLUSTER}::test_a_holder_learns_of_its_loss_on_every_host",),
    "A lock delay has its full length": (
        f"{CLUSTER}::test_a_lock_delay_survives_a_late_commit_and_a_wrong_clock",
        f"{TIMERS}::test_a_new_leader_ends_a_lock_delay_after_exactly_its_length",
    ),
    "The leader executes nothing for a revoked token": (
        f"{LAGGING}::test_the_api_follows_the_leaders_version_of_a_token",
        f"{LAGGING}::test_the_api_of_a_follower_rejects_a_deleted_token",
        f"{LAGGING}::test_an_agent_that_checks_nothing_gains_nothing_from_a_lagging_server",
    ),
    "Nodes stop serving a revoked token": (f"{CLUSTER}::test_a_deleted_token_is_denied_through_a_lagging_server",),
    "A retry is applied once": (
        f"{REQUESTS}::test_writes_without_a_clients_id_do_not_displace_one",
        f"{TIMERS}::test_a_request_id_is_kept_for_ten_minutes_across_an_election",
    ),
    "Large results do not displace request IDs": (
        f"{REQUESTS}::test_large_results_are_dropped_and_their_ids_are_kept",
        f"{CLUSTER}::test_a_retry_has_no_effect_after_large_results",
    ),
}


def test_each_guarantee_has_conditions_and_a_test() -> None:
    guarantees = dict(GUARANTEE.findall(PAGE.read_text()))
    assert list(guarantees) == list(TESTS)
    assert all(conditions.strip() for conditions in guarantees.values())
    assert all(TESTS.values())


@pytest.mark.parametrize("file", sorted({test.partition("::")[0] for tests in TESTS.values() for test in tests}))
def test_the_named_tests_exist_and_run(file: str) -> None:
    functions = [
        node
        for node in ast.parse((ROOT / file).read_text()).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    running = {f"{file}::{function.name}" for function in functions if not _is_disabled(function)}
    named = {test for tests in TESTS.values() for test in tests if test.startswith(f"{file}::")}
    assert named - running == set()


def _is_disabled(function: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    return any(re.search(r"mark\.(skip|xfail)\b", ast.unparse(decorator)) for decorator in function.decorator_list)
