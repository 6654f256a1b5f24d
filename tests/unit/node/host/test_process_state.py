"""The records of a process's runs, its unit's state, and the status that follows from them."""

import grp
import os
from pathlib import Path
from subprocess import CompletedProcess

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cli.commands.agent.unit_options import rejection
from node.config.state_ownership import states_in
from node.host import units
from node.host.directory import RECORD_VARIABLE
from node.host.errors import HostError
from node.host.process_state.records import RUNS_MAX, Recorder, Run, read_runs
from node.host.process_state.status import CRASH_WINDOW_S, PROCESSES_MAX, Condition
from node.host.process_state.survey import prune, status_of, survey
from node.host.process_state.unit_states import UnitState
from node.security.tls.join_tokens import create_token


def start(directory, *, ready=True, name="lictor-agent"):
    recorder = Recorder()
    recorder.enable()
    recorder.begin(directory / name)
    if ready:
        recorder.ready()
    return recorder


def kill(recorder):
    os.close(recorder._descriptor)


def unit(**properties):
    properties = {"ActiveState": "active", "SubState": "running", "UnitFileState": "enabled"} | properties
    return UnitState("\n".join(f"{key}={value}" for key, value in properties.items()))


def test_crashes_count_until_a_clean_exit(tmp_path):
    kill(start(tmp_path))
    kill(start(tmp_path))
    start(tmp_path).end("disk\nfull")
    running = start(tmp_path)
    (status,) = survey(tmp_path)
    assert (status.is_running, status.crashes, status.error, status.is_healthy) == (True, 3, "disk full", False)
    running.end()
    assert survey(tmp_path) == []


def test_a_crash_after_a_long_run_is_dated_by_the_next_start():
    now = 2 * CRASH_WINDOW_S
    runs = [Run(Path(), 0, is_alive=False, was_ready=True), Run(Path(), now - 1, is_alive=True, was_ready=True)]
    status = status_of("a", runs, None, "", now)
    assert (status.crashes, status.crashed_recently) == (1, True)


def test_a_failed_start_is_reported_until_one_succeeds(tmp_path):
    for _ in range(RUNS_MAX + 5):
        start(tmp_path, ready=False).end("port in use")
    retry = start(tmp_path, ready=False)
    assert [(item.start_failed, item.error) for item in survey(tmp_path)] == [(True, "port in use")]
    assert len(read_runs(tmp_path / "lictor-agent")) == RUNS_MAX
    retry.ready()
    assert survey(tmp_path)[0].is_healthy
    retry.end()


def test_hot_restarts_and_duplicates_leave_no_trace(tmp_path):
    old, new = start(tmp_path), start(tmp_path)
    old.end()
    start(tmp_path, ready=False).end("already running")
    assert survey(tmp_path)[0].is_healthy
    kill(new)
    assert [(item.error, item.exit, item.crashes) for item in survey(tmp_path)] == [("", "it was killed", 1)]


@pytest.mark.parametrize("content", ["", "\0\n", "[1]\n", '{"boot": "earlier", "started": 1, "ready": true}\n'])
def test_damaged_records_and_those_of_a_power_cut_are_ignored(tmp_path, content):
    (tmp_path / "a.run").write_text(content)
    assert read_runs(tmp_path) == []


def test_a_process_runs_without_a_record_if_it_cannot_write_one(tmp_path):
    (tmp_path / "file").touch()
    start(tmp_path / "file").end("error")
    assert survey(tmp_path / "file") == []


def test_instances_with_ever_new_names_level_off(tmp_path):
    running = start(tmp_path)
    for number in range(PROCESSES_MAX):
        kill(start(tmp_path, name=f"lictor-sidecar@{number}"))
    prune(tmp_path)
    assert {item.instance for item in survey(tmp_path)} == {"", *map(str, range(PROCESSES_MAX // 2, PROCESSES_MAX))}
    running.end()


def test_a_supervised_process_needs_its_token_file_again(tmp_path, monkeypatch):
    monkeypatch.setenv(RECORD_VARIABLE, str(tmp_path / "run" / "lictor-sidecar@web"))
    running = start(tmp_path / "ignored")
    assert RECORD_VARIABLE not in os.environ
    running.uses_token_file(str(tmp_path / "token"))
    assert "token is missing" in survey(tmp_path / "run")[0].next_start_error
    (tmp_path / "token").write_text("secret")
    assert survey(tmp_path / "run")[0].is_healthy
    running.end()


@settings(max_examples=30, derandomize=True)
@given(st.lists(st.tuples(st.booleans(), st.sampled_from(["", "error"])), max_size=RUNS_MAX))
def test_whatever_happened_a_process_that_stays_up_becomes_healthy(history):
    runs = [Run(Path(), time, False, *item) for time, item in enumerate(history)]
    runs.append(Run(Path(), len(runs), True, True))
    assert status_of("a", runs, unit(), "it was killed", len(runs) + CRASH_WINDOW_S).is_healthy


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        (unit(), {"is_healthy": True}),  # an older release, which records nothing
        (unit(ActiveState="inactive", Job="7"), {"is_healthy": True}),
        (unit(ActiveState="inactive"), {"is_running": False, "is_expected": True}),
        (unit(ActiveState="inactive", UnitFileState="disabled"), {"is_expected": False}),
        (unit(UnitFileState="disabled", WantedBy="lictor-backup.service"), {"disabled": "disabled"}),
        (unit(UnitFileState="disabled", RequiredBy="app.service"), {"is_healthy": True}),
        (unit(UnitFileState="masked"), {"disabled": "masked"}),
        (unit(ActiveState="activating", SubState="auto-restart", ExecMainStatus=217), {"start_failed": True}),
    ],
)
def test_unit_states(state, expected):
    status = status_of("a", [], state, "", 0)
    assert {name: getattr(status, name) for name in expected} == expected


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ('#A_OPTIONS="-x"\n', ["-node", "a"]),
        ("A_OPTIONS=-x 1\n", ["-x", "1"]),
        ("A_OPTIONS=\"-x 'a b' \\\n -y\"\r\n", ["-x", "a b", "-y"]),
        ('A_OPTIONS="-x \\"a\\""\n', None),
    ],
)
def test_the_next_command_line(tmp_path, text, options):
    (tmp_path / "default").write_text(text)
    state = unit(
        ExecStart="{ path=/bin/lictor ; argv[]=/bin/lictor agent $A_OPTIONS ; ignore_errors=no }",
        Environment='"A_OPTIONS=-node a"',
        EnvironmentFiles=f"{tmp_path}/default (ignore_errors=yes)",
    )
    assert state.next_command() == (["/bin/lictor", "agent", *options] if options else [])


def test_options_are_checked_without_running_the_command(tmp_path):
    assert rejection(["agent", "-config", str(tmp_path)]) == ""
    assert "does not exist" in rejection(["agent", "-config", str(tmp_path / "gone")])
    assert "admin-prot" in rejection(["connect", "-sidecar-for", "web", "-admin-prot", "0"])


def test_lost_and_found_is_never_a_nodes_state(tmp_path):
    (tmp_path / "lost+found" / "agent").mkdir(parents=True)
    assert states_in(tmp_path) == []


def test_a_unit_can_fail_before_its_process_records_anything():
    assert status_of("a", [], unit(ActiveState="activating"), "it exited with status 1", 0).start_failed


@pytest.mark.parametrize(
    "secret",
    ["6a1253d2-1785-24fd-91c2-f8e78c745511", "pUqJrVyVRj5jsiYEkM/tFQ==", create_token(bytes(32), "client", 1).text()],
    ids=["ACL token", "key", "join token"],
)
def test_a_misplaced_secret_is_not_recorded(tmp_path, secret):
    start(tmp_path).end(f"unexpected argument {secret}")
    assert survey(tmp_path)[0].error == "unexpected argument <hidden>"


@pytest.mark.parametrize(("directory", "mode"), [("units", 0o640), ("others", 0o600)])
def test_other_users_cannot_read_a_record(tmp_path, monkeypatch, directory, mode):
    monkeypatch.setattr("node.host.process_state.records.UNIT_RECORDS", tmp_path / "units")
    monkeypatch.setattr("node.host.process_state.records.SERVICE_USER", grp.getgrgid(os.getegid()).gr_name)
    start(tmp_path / directory).end("password = hunter2")
    (record,) = tmp_path.rglob("*.run")
    assert record.stat().st_mode & 0o777 == mode


def test_only_the_last_condition_of_a_live_run_is_kept(tmp_path):
    recorder = start(tmp_path, ready=False)
    for number in range(1000):
        recorder.report("waiting", f"attempt {number}")
    assert survey(tmp_path)[0].conditions == (Condition("waiting", "attempt 999"),)
    recorder.ready()
    assert survey(tmp_path)[0].is_healthy
    recorder.report("out-of-files", "64")
    kill(recorder)
    (status,) = survey(tmp_path)
    assert (status.conditions, status.exit) == ((), "it was killed")


def test_a_unit_that_fails_to_start_has_its_error_quoted(tmp_path, monkeypatch):
    monkeypatch.setattr(units, "UNIT_RECORDS", tmp_path)
    monkeypatch.setattr(units, "run_systemctl", lambda *words: CompletedProcess(words, 1, "", "Job failed"))
    start(tmp_path, ready=False).end("port 8300 is in use")
    retry = start(tmp_path, ready=False)
    with pytest.raises(HostError, match="port 8300 is in use"):
        units.Systemd().start(units.Unit("lictor-agent"))
    retry.ready()
    with pytest.raises(HostError, match="Job failed"):
        units.Systemd().start(units.Unit("lictor-agent"))
    retry.end()
