"""Fixed seeds violate no invariant, histories repeat exactly, and planted bugs are caught."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from subprocess import PIPE

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
FOUND = {
    "a server that starts late serves views of its empty state": "2349 --steps readdress_servers:oldest:283",
    "a server with an empty disk derives a node CA that was rotated": (
        "5 --steps rotate_node_ca:leader:1 erase_disk:follower:1"
    ),
    "a server that becomes the leader keeps its clock warning": (
        "5 --steps clock_jump:follower:8 check_availability:leader:1 transfer_leadership:follower:8"
    ),
    "an agent counts the ports of deregistered services": "2 --steps check_churn:agent:1",
    "a deregistration closes calls in flight": "2 --steps check_drain:agent:1 check_drain:agent:2",
    "replaced servers stay voters until the quorum is lost; setup join then misses a lockout": (
        "3 --steps refresh_servers:leader:1 replace_leaked_node_ca:agent:1"
    ),
    "a server that was removed during a partition stays out": "5 --steps replace_too_early:leader:5",
    "an agent that misses a rotation of the node CA is locked out even without a leak": (
        "3 --steps power_loss:agent:1 rotate_node_ca:leader:1 replace_leaked_node_ca:agent:1"
    ),
    "an agent stays with a follower whose disk hangs, and gets no more changes": (
        "2881 --steps hung_disk:follower:192 flip_intention:leader:1"
    ),
    "after the restore of an old snapshot, status reports that backups are overdue": (
        "2 --steps back_up:agent:1 absence:agent:59 restore:agent:554"
    ),
    "the history's jobs crash on the full disk of a server that keeps running": (
        "478510828 --steps full_disk:oldest:436 partial_partition:oldest:471"
    ),
    "simulated servers that start together share their listening sockets": (
        "1360001 --steps roll_back_servers:follower:886"
    ),
    "after a full disk, an agent's backoff holds up a rotation of the node CA": (
        "2 --steps full_disk:agent:96 check_availability:leader:1 rotate_node_ca:leader:1"
    ),
    "after a restore from before a rebuild, a server ends its new sessions when it replaces its former node": (
        "28 --steps start_empty_and_restore:leader:5 restore:follower:7 check_lock_delay:leader:1"
    ),
    "the simulated stalls of a paused server add up": (
        "469511784 --steps slow_disks:agent:3 recurring_stalls:leader:148 pause:oldest:473 check_progress:leader:629 "
        "check_lock_delay:follower:271"
    ),
}
"""What searches have found, and the arguments of ``replay`` that showed it."""
PLANTED = {
    "second_bootstrap": ("1 --steps erase_disk:oldest:1", "there is one cluster"),
    "unchecked_removal": ("1 --steps power_loss:follower:1 remove:follower:5", "no removal loses the quorum"),
    "unnoticed_rollback": ("1 --steps roll_back_disk:follower:1", "server-2 has been behind the leader"),
    "lost_write": ("2 --steps", "no acknowledged write is lost"),
    "lock_without_holder": (
        "1 --steps check_availability:leader:1 check_availability:leader:2",
        "a lock has one holder",
    ),
    "leaked_watches": ("2 --steps check_churn:agent:1", "Watches._listeners has grown"),
    "immortal_sessions": (
        "2 --steps back_up:agent:1 back_up:agent:3 back_up:agent:4",
        "an abandoned lock is released",
    ),
    "no_anti_entropy": ("2 --steps remove_from_catalog:agent:1", "the catalog follows the agents"),
    "ignored_failures": ("2 --steps break_application:agent:1", "proxies follow the health checks"),
    "new_request_ids": (
        "2 --steps " + "reset:agent:12 " * 60,  # only some resets cut off a response
        "a write is applied once",
    ),
    "ttl_without_timer": ("2 --steps restart:agent:1", "a TTL check without updates turns critical"),
    "unconfirmed_reads": (
        "3 --steps " + "power_loss:leader:5 check_availability:leader:1 " * 6,  # only some elections expose it
        "missing from a later read",
    ),
    "unconfirmed_tokens": ("3 --steps check_revocation:leader:1", "a deleted token is denied"),
    "endless_waits": ("13 --steps check_lock_holders:leader:5", "holder learns of its loss"),
    "lasting_indexes": ("2 --steps rebuild_cluster:leader:2", "follow a recovered cluster"),
    "any_cluster": (
        "5 --steps return_without_disks:leader:2",  # denies the calls, so no failed call breaks an invariant first
        "a proxy's policy goes back",
    ),
    "late_successor": ("5 --steps force_recovery:follower:1", "10 s after it reached the servers"),
    "ignored_cache": ("5 --steps restart_without_quorum:follower:1", "a proxy's policy goes back"),
    "early_server": (
        "3 --steps " + "catch_up_slowly:follower:1 " * 4,  # only if the sidecar reconnects while its server copies
        "a proxy's policy goes back",
    ),
    "renewed_deadlines": ("13 --steps recurring_stalls:leader:7 check_detection:leader:1", "a dead node fails"),
    "lock_delay_in_log_time": ("13 --steps check_lock_delay:leader:2", "a lock delay has its full length"),
    "evicted_request_ids": ("2 --steps check_retries:leader:1", "a write is applied once"),
}
MISLEADING = (
    "28 unmount_disk:follower",
    "28 unmount_disk:agent",
    "28 unmount_two_disks:leader",
    "28 unmount_all_disks:leader",
    "2 unmount_all_disks:leader",
    "5 unmount_all_disks:leader",
    "5 lose_all_disks:follower",
    "5 lose_disks_in_turn:follower",
    "5 forget_cluster_in_turn:follower",
    "28 put_raft_data_back:leader",
    "5 unmount_whole_directories:follower",
    "5 boot_copies:leader",
    "28 boot_copies:follower",
    "5 reboot_beside_copy:follower",
    "5 return_after_takeover:follower",
    "5 move_damaged_server:follower",
    "28 lose_server_before_restart:leader",
    "28 cut_voter_from_leader:leader",
    "28 partition_few_hosts:leader",
    "28 partition_all_hosts:leader",
    "28 scale_down:leader",
    "28 shut_down_hosts:leader",
    "28 jump_clocks:leader",
    "2 jump_clocks:leader",
    "5 jump_backup_clock:agent",
    "2 break_instance_for_long:agent",
    "3 jump_clocks_before_finalizing:leader",
)
"""Seeds and steps. Seeds 28 and 3 have three servers from ``lictor setup``, 2 has one, and 5 has Consul's flags."""
OUTAGES = (
    "28 rebuild_cluster:leader:2",
    "5 rebuild_cluster:leader:5",
    "28 start_empty_and_restore:leader:5",
    "28 force_recovery:leader:2",
    "5 force_recovery:follower:1",
    "28 roll_back_servers:leader:1",
    "5 roll_back_servers:leader:2",
    "28 wait_without_quorum:follower:1",
    "5 wait_without_quorum:leader:1",
    "2 wait_without_quorum:agent:1",
    "28 cut_off_holder:follower:1",
    "2 cut_off_holder:agent:1",
    "28 remove_running_server:follower:1",
    "2 set_up_without_data:leader:1",
)
WRONG_SERVERS = (
    "5 return_without_disks:leader:1",
    "5 return_without_disks:leader:3",
    "28 return_without_disks:leader:1",
    "2 return_without_disks:leader:1",
    "5 boot_abandoned_majority:leader:1",
    "28 boot_abandoned_majority:follower:3",
    "5 restart_without_quorum:follower:1",
    "28 restart_without_quorum:follower:1",
    "5 run_drill:leader:1",
    "28 run_drill:leader:1",
    "5 catch_up_slowly:follower:1",
    "28 catch_up_slowly:follower:1",
)
SLOWNESS = (
    "slow_disks:leader:9",
    "recurring_stalls:leader:7",
    "narrow_links:leader:7 slow_disks:leader:7 recurring_stalls:leader:4",
)


Simulate = Callable[..., str]


@pytest.fixture(scope="module")
def simulate(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Simulate]:
    """Like `simulate_alone`, but all tests share the time that it takes to start."""
    errors = tmp_path_factory.mktemp("simulation") / "stderr"

    def run(arguments: str, *, bug: str = "") -> str:
        errors.write_text("")
        print(bug or "-", arguments, file=process.stdin, flush=True)
        code, output = json.loads(process.stdout.readline())
        assert code == bool(bug), output[-8000:] + errors.read_text()
        assert "Traceback" not in errors.read_text()
        return output

    command = [sys.executable, "-m", "tests.simulation.cluster.batch"]
    with (
        errors.open("a") as stderr,
        subprocess.Popen(command, cwd=ROOT, text=True, stdin=PIPE, stdout=PIPE, stderr=stderr) as process,
    ):
        yield run


def simulate_alone(arguments: str, *, bug: str = "", **environment: str) -> str:
    """Return the simulation's output. It must fail if and only if a bug is planted."""
    program = ["tests.simulation.cluster.planted", bug] if bug else ["tests.simulation.cluster"]
    command = [sys.executable, "-m", *program, *arguments.split()]
    done = subprocess.run(
        command, cwd=ROOT, env=os.environ | environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == bool(bug), done.stdout[-8000:] + done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


@pytest.mark.smoke
def test_no_seed_violates_an_invariant(simulate: Simulate) -> None:
    output = simulate("search --cover")
    seeds = output.count(": ok (")
    assert seeds >= 5
    assert sum(map(int, re.findall(r"(\d+) writes", output))) > 20 * seeds
    assert sum(map(int, re.findall(r"(\d+) locks", output))) > 2 * seeds
    assert sum(map(int, re.findall(r"(\d+) calls", output))) > 20 * seeds


@pytest.mark.parametrize("finding", FOUND)
def test_a_history_that_once_failed_passes(simulate: Simulate, finding: str) -> None:
    simulate(f"replay {FOUND[finding]}")


@pytest.mark.parametrize("situation", MISLEADING)
def test_no_automatic_action_is_misled(simulate: Simulate, situation: str) -> None:
    seed, step = situation.split()
    simulate(f"replay {seed} --steps {step}:1")


@pytest.mark.parametrize("situation", OUTAGES)
def test_everything_follows_the_cluster_after_an_outage(simulate: Simulate, situation: str) -> None:
    seed, step = situation.split()
    simulate(f"replay {seed} --steps {step}")


@pytest.mark.parametrize("situation", WRONG_SERVERS)
def test_the_wrong_servers_do_no_more_harm_than_no_servers(simulate: Simulate, situation: str) -> None:
    seed, step = situation.split()
    simulate(f"replay {seed} --steps {step}")


@pytest.mark.parametrize("slowness", SLOWNESS)
def test_a_slow_cluster_serves_requests_after_an_election(simulate: Simulate, slowness: str) -> None:
    assert "pause of server" in simulate(f"replay 13 --steps {slowness} check_progress:leader:1")


@pytest.mark.parametrize("slowness", SLOWNESS)
def test_only_dead_nodes_fail_on_a_slow_cluster(simulate: Simulate, slowness: str) -> None:
    assert "agent-4 is critical" in simulate(f"replay 13 --steps {slowness} check_detection:leader:1")


def test_a_deleted_token_is_denied_through_a_lagging_server(simulate: Simulate) -> None:
    assert "server: behind the leader" in simulate("replay 3 --steps check_revocation:leader:1")


def test_a_holder_learns_of_its_loss_on_every_host(simulate: Simulate) -> None:
    steps = " ".join(f"check_lock_holders:leader:{seed}" for seed in (1, 3, 8))
    output = simulate(f"replay 13 --steps {steps}")
    assert all(f"{fault} of " in output for fault in ("hung_disk", "failing_disk", "isolation"))


def test_a_lock_delay_survives_a_late_commit_and_a_wrong_clock(simulate: Simulate) -> None:
    output = simulate("replay 13 --steps check_lock_delay:leader:1 check_lock_delay:leader:2")
    assert all(f"{fault} of " in output for fault in ("hung_disk", "clock_ahead"))


def test_a_retry_has_no_effect_after_large_results(simulate: Simulate) -> None:
    simulate("replay 2 --steps check_retries:leader:1")


def test_a_server_with_a_damaged_journal_repairs_itself(simulate: Simulate) -> None:
    assert "is repairing itself from the leader" in simulate("replay 1 --steps damage_disk:leader:1")


def test_a_cluster_runs_for_25_years_without_an_operator(simulate: Simulate) -> None:
    output = simulate("replay 28 --steps check_decades:leader:1")
    assert output.count("node CA: rotated automatically") == output.count("rotated automatically to root") == 3
    assert output.count("renewed the expired certificate") == 4
    assert output.count("expelled the ephemeral host") == 25


@pytest.mark.parametrize("step", ["check_long_outage", "check_wrong_boots"])
def test_a_cluster_recovers_from_years_of_downtime_or_clock_error(simulate: Simulate, step: str) -> None:
    simulate(f"replay 28 --steps {step}:leader:1")


def test_bad_canaries_are_withdrawn_although_the_leader_dies(simulate: Simulate) -> None:
    assert simulate("replay 1 --steps check_canary:agent:1").count(" is withdrawn after ") == 3


def test_every_way_to_start_survives_every_event(simulate: Simulate) -> None:
    output = simulate("ways")
    events = ("reboot", "new_address", "moved_servers", "changed_setting", "clone", "interrupted_join", "new_name")
    for way in ("Handwritten", "Setup", "TokenFlag", "ConsulFlags", "Kubernetes"):
        assert re.findall(rf"^{way}: (\w+), with the target", output, re.MULTILINE) == list(events)


def test_a_seed_gives_the_same_history_in_two_processes(simulate: Simulate) -> None:
    first = simulate("replay 258")
    second = simulate_alone("replay 258", PYTHONHASHSEED="12345", PYTHONMALLOC="malloc", TZ="Asia/Tokyo")
    assert "raft: leader of term 2" in first
    assert first.splitlines() == second.splitlines()


@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_is_caught(simulate: Simulate, bug: str) -> None:
    arguments, violation = PLANTED[bug]
    assert violation in simulate(f"replay {arguments}", bug=bug).partition(" VIOLATES ")[2]


def test_a_failure_is_shortened_and_its_command_replays_it(simulate: Simulate) -> None:
    steps = "back_up:leader:1 power_loss:agent:1 rotate_mesh_ca:leader:1"
    output = simulate(f"replay 2 --shrink --steps {steps}", bug="silent_status")
    assert "seed 2: VIOLATES diagnosis: status reports a broken cluster" in output
    arguments = output.partition("To replay it: python -m tests.simulation.cluster ")[2].strip()
    assert arguments == "replay 2 --steps power_loss:agent:1"
    assert simulate_alone(arguments, bug="silent_status") == output
