"""``lictor demo``: demonstrates the mesh on this machine. Every step is verified, and a failure exits with 1."""

import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from cli.api.client import Api
from cli.commands.demo.instructions import print_instructions
from cli.commands.demo.stage import POLL_S, DemoRunner, app, is_listening, parse_calls
from cli.errors import UsageError, UserFacingError
from cli.local.cluster.layout import Layout
from cli.local.cluster.ports import free_offset, free_ports
from cli.local.cluster.supervisor import Supervisor
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import Styled, echo
from node.host.paths import exists
from node.waiting import wait_until

CHANGE_TIMEOUT_S = 5.0
"""How long to wait for a change to take effect before the step fails."""
BALANCE_CALLS = 40
BALANCE_MIN = 10
FIRST_APP_PORT = 8080
UPSTREAM = "backend=echo-server"
CREATE = ("intentions", "create", "-from", "echo-client-1", "-to", "echo-server-1", "-verb", "http")

commands = Commands()


@commands.add(
    "demo",
    Flag("keep", "leave everything running, with live traffic in the web UI", switch=True),
    Flag("dir", "an empty directory to use (default: a temporary one)", "DIR"),
    example="-keep",
)
def run(args: Args) -> int:
    """Run a local demo: a cluster, two apps, denied calls and failover."""
    given_dir = args.text("dir")
    if given_dir and exists(given_dir) and any(Path(given_dir).iterdir()):
        raise UsageError(f"lictor demo: {given_dir} is not empty. Use an empty directory, or omit -dir")
    directory = Path(given_dir or tempfile.mkdtemp(prefix="lictor-demo-")).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    runner = DemoRunner(directory, free_offset(3, 2))
    previous_handlers = {number: signal.signal(number, _interrupt) for number in (signal.SIGTERM, signal.SIGHUP)}
    started = time.monotonic()
    keep_running = False
    failed = False
    try:
        demo = Demo(runner)
        demo.run_steps()
        echo()
        echo(Styled("All steps passed", "green"), f"after {time.monotonic() - started:.0f} s. Measured:")
        for what, value in demo.measurements:
            echo(f"   {what:<58} {value}")
        if args.boolean("keep"):
            demo.keep_calling()
            running = [background for background in runner.backgrounds if background.process.poll() is None]
            print_instructions(runner.hosts, demo.address, runner.directory, running)
            keep_running = True
        else:
            echo("\nThe demo now stops everything that it started. To explore the web UI, run: lictor demo -keep")
        return 0
    except UserFacingError as error:
        failed = True
        echo()
        echo(Styled("A step failed:", "red"), error)
        return 1
    finally:
        for number in previous_handlers:
            signal.signal(number, signal.SIG_IGN)  # a second Ctrl-C must not leave processes behind
        if not keep_running:
            _clean_up(runner, remove=not given_dir, keep_logs=failed)
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


def _interrupt(number: int, frame: object) -> None:
    raise KeyboardInterrupt


def _clean_up(runner: DemoRunner, *, remove: bool, keep_logs: bool) -> None:
    previous_handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        logs = _copy_logs(runner) if keep_logs else ""
        runner.clean_up()
        if remove:
            shutil.rmtree(runner.directory, ignore_errors=True)
        if logs:
            echo(f"The logs of the nodes and sidecars are in {logs}")
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def _format_duration(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.2f} s"


def _outcomes(lines: list[str]) -> list[bool]:
    """Return for each call whether it succeeded."""
    return [not call.failed for call in parse_calls(lines)]


def _copy_logs(runner: DemoRunner) -> str:
    """Copy all logs to a separate directory that is not deleted, so that a failure can be debugged."""
    destination = Path(tempfile.mkdtemp(prefix="lictor-demo-logs-"))
    for log in runner.directory.rglob("*.log"):
        shutil.copy(log, destination / (log.name if log.parent.name == "logs" else f"{log.parent.name}.log"))
    return str(destination)


class Demo:
    """The steps of the demo, in order."""

    def __init__(self, runner: DemoRunner) -> None:
        self.runner = runner
        self.ports = free_ports(FIRST_APP_PORT, 2)
        self.address = ""
        """The client's upstream, as ``connect env`` prints it."""
        self.measurements: list[tuple[str, str]] = []

    def run_steps(self) -> None:
        """Run every step. Raises :class:`cli.commands.demo.stage.StepFailed` at the first that fails."""
        self.start_cluster()
        self.start_apps()
        self.denied_without_intention()
        self.allowed_by_intention()
        self.denied_after_deletion()
        self.denied_after_revocation()
        self.balanced()
        self.instance_killed()
        self.leader_killed()

    # -- helpers ------------------------------------------------------------------------------------------------

    def _measure(self, what: str, seconds: float) -> str:
        """Record a duration, and return it as text."""
        rendered = _format_duration(seconds)
        self.measurements.append((what, rendered))
        return rendered

    def _call(self) -> tuple[bool, str]:
        result = self.runner.call(self.address)
        return result.returncode == 0, (result.stdout or result.stderr).strip()

    def _run_and_await_change(self, allowed: bool, what: str, *command: str) -> tuple[str, str]:
        """Run a command during continuous calls, and wait until they are all allowed or all denied.

        Returns (the time from the command to the change, the response to the first call after it).
        """
        runner = self.runner
        load = runner.client("load", self.address)
        runner.require(bool(wait_until(lambda: len(load.lines) >= 3, CHANGE_TIMEOUT_S)), "the client makes no calls")
        issued_at = time.monotonic()
        runner.lictor(*command, host=0)
        returned_at = time.monotonic()
        settled = wait_until(lambda: _outcomes(load.lines[-5:]) == [allowed] * 5, CHANGE_TIMEOUT_S)
        results = parse_calls(load.finish())
        runner.require(settled, f"{what}, but the client still gets {results[-1].response!r}")
        runner.require(_outcomes(load.lines[:3]) == [not allowed] * 3, f"{what} before the command was run")
        first_changed = next(n for n, call in enumerate(results) if call.failed != allowed)
        regressions = [call.response for call in results[first_changed:] if call.failed == allowed]
        runner.require(not regressions, f"{what}, but a later call got {regressions[:1]}")
        elapsed = _format_duration(
            results[first_changed].started_s + results[first_changed].duration_ms / 1000 - issued_at
        )
        self.measurements.append(
            (f"{what} after", f"{elapsed} (the command itself took {_format_duration(returned_at - issued_at)})")
        )
        return elapsed, results[first_changed].response.removeprefix("!")

    def _verify_denied(self, what: str) -> str:
        """Verify that several calls are denied while the app itself is up. Return the last error message."""

        text = ""
        for _ in range(3):
            succeeded, text = self._call()
            self.runner.require(not succeeded, f"{what}, but a call got through: {text}")
        self.runner.require(
            is_listening(self.ports[0]), "the echo server itself is down, so failed calls prove nothing"
        )
        return text

    # -- steps --------------------------------------------------------------------------------------------------

    def start_cluster(self) -> None:
        runner = self.runner
        runner.title(
            1, "Start a cluster on this machine: three Raft servers, and two client agents that play two hosts"
        )
        arguments = ["cluster", "up", "-servers", "3", "-clients", "2", "-dir", str(runner.directory / "cluster")]
        if runner.offset:
            runner.explain("The standard ports are in use on this machine, so this cluster uses others.")
            arguments += ["-port-offset", str(runner.offset)]
        started = time.monotonic()
        runner.cluster_up = True
        runner.lictor(*arguments)
        self._measure("cluster up: five nodes ready after", time.monotonic() - started)
        if runner.offset:
            runner.print_command(f"export LICTOR_HTTP_ADDR={runner.hosts[0]}")
        api = Api(runner.hosts[0], wait_s=CHANGE_TIMEOUT_S)
        joined = wait_until(lambda: len(api.agent.members().rows()) == 5, CHANGE_TIMEOUT_S)
        runner.lictor("members", host=0)
        runner.require(joined, "not all five nodes have joined the cluster")

    def start_apps(self) -> None:
        runner = self.runner
        runner.title(2, "An echo server and an echo client, each behind its sidecar")
        port = str(self.ports[0])
        runner.lictor("services", "register", "-name", "echo-server", "-port", port, "-id", "echo-server-1", host=0)
        runner.lictor("services", "register", "-name", "echo-client", "-port", "0", "-id", "echo-client-1", host=0)
        self._start_server("echo-server-1", 0, self.ports[0])
        self._sidecar("echo-client-1", 0, "-upstreams", UPSTREAM)
        output = runner.lictor("connect", "env", "-service-id", "echo-client-1", host=0).stdout
        variables = dict(line.removeprefix("export ").split("=", 1) for line in output.splitlines())
        self.address = variables["BACKEND_ADDR"]
        runner.confirm(f"The client app has only one setting: BACKEND_ADDR={self.address}, its own sidecar.")

    def _start_server(self, instance: str, host: int, port: int) -> None:
        self._sidecar(instance, host, "--", sys.executable, "-I", app("echo_server"), PORT=str(port))
        listens = wait_until(lambda: is_listening(port), self.runner.ready_timeout_s)
        self.runner.require(listens, f"{instance} does not listen")

    def _sidecar(self, instance: str, host: int, *arguments: str, **variables: str) -> None:
        (self.runner.directory / instance).mkdir()
        self.runner.sidecar(instance, host, ["-service-id", instance, *arguments], variables)

    def denied_without_intention(self) -> None:
        self.runner.title(3, "Without an intention the client may not call the server")
        self.runner.explain("An intention is a rule that allows or denies calls. Sidecars close a denied connection.")
        text = self._verify_denied("there is no intention")
        self.runner.confirm(f"Denied, as it should be. The client prints: {text}")

    def allowed_by_intention(self) -> None:
        runner = self.runner
        runner.title(4, "An intention allows it")
        elapsed, text = self._run_and_await_change(True, "intention created: calls succeed", *CREATE)
        expected = f"Hello from echo-server on port {self.ports[0]}!"
        runner.require(text == expected, f"the client expected {expected!r} but got {text!r}")
        succeeded, text = self._call()
        runner.require(succeeded, f"the call was refused: {text}")
        runner.confirm(f"{text}   (after {elapsed})")

    def denied_after_deletion(self) -> None:
        runner = self.runner
        runner.title(5, "The intention is deleted: the open connection is closed, and new calls are denied")
        client = runner.client("hold", self.address)
        client.wait_line("holding", CHANGE_TIMEOUT_S)
        runner.explain("A client holds a connection on which the server sends a tick every 50 ms.")
        runner.explain("Another calls every 20 ms.")
        started_at = time.monotonic()
        elapsed, _ = self._run_and_await_change(
            False, "intention deleted: calls denied",
            "intentions", "delete", "-from", "echo-client-1", "-to", "echo-server-1",
        )  # fmt: skip
        closed_at = float(client.wait_line("ended", 1.0).split()[1])
        runner.require(closed_at > started_at, "the open connection was closed before the intention was deleted")
        client.finish()
        runner.confirm(f"The open connection was closed, and calls were denied after {elapsed}.")
        self._verify_denied("the intention was deleted")

    def denied_after_revocation(self) -> None:
        runner = self.runner
        runner.title(6, "The client's identity is revoked although an intention allows it; then it is restored")
        self._run_and_await_change(True, "intention created again: calls succeed", *CREATE)
        elapsed, _ = self._run_and_await_change(
            False, "identity revoked: calls denied", "identity", "revoke", "-service-id", "echo-client-1"
        )
        runner.lictor("intentions", "list", host=0)
        self._verify_denied("the identity was revoked")
        runner.confirm(f"The intention still exists, but calls were denied after {elapsed}.")
        elapsed, _ = self._run_and_await_change(
            True, "identity restored: calls succeed", "identity", "restore", "-service-id", "echo-client-1"
        )
        runner.confirm(f"Restored: calls succeed again after {elapsed}.")

    def balanced(self) -> None:
        runner = self.runner
        runner.title(7, "Load balancing and failover: add a second instance on the other agent, then kill it")
        port = str(self.ports[1])
        runner.lictor("services", "register", "-name", "echo-server", "-port", port, "-id", "echo-server-2", host=1)
        self._start_server("echo-server-2", 1, self.ports[1])
        runner.lictor("intentions", "create", "-from", "echo-client", "-to", "echo-server", "-verb", "http", host=0)
        second_suffix = f"on port {port}!"
        runner.require(
            wait_until(lambda: second_suffix in self._call()[1], CHANGE_TIMEOUT_S),
            "the second instance was not called in time",
        )
        load = runner.client("load", self.address)
        wait_until(lambda: len(load.lines) >= BALANCE_CALLS, CHANGE_TIMEOUT_S)
        results = parse_calls(load.finish())
        counts = Counter(call.response for call in results)
        runner.require(
            len(counts) == 2, f"expected responses from two instances and nothing else, got {dict(counts)}"
        )
        runner.require(min(counts.values()) >= BALANCE_MIN, f"the calls are not balanced: {dict(counts)}")
        runner.confirm(
            f"{len(results)} calls went to both: " + ", ".join(f"{n} x {a!r}" for a, n in sorted(counts.items()))
        )

    def instance_killed(self) -> None:
        runner = self.runner
        victim = next(background for background in runner.backgrounds if background.name == "echo-server-2")

        def kill() -> None:
            runner.print_command(f"kill -9 -{victim.process.pid}    # echo-server-2: the app and its sidecar")
            victim.signal(signal.SIGKILL)

        self._under_load(kill, "the instance's failure", in_flight_failures_max=1)

    def _under_load(self, fault: Callable[[], None], what: str, *, in_flight_failures_max: int) -> None:
        """Inject a fault during continuous calls. Only calls in flight on a killed process may fail."""

        runner = self.runner
        load = runner.client("load", self.address)
        wait_until(lambda: len(load.lines) >= 10, CHANGE_TIMEOUT_S)
        killed_at = time.monotonic()
        fault()
        calls_before = len(load.lines)
        wait_until(lambda: len(load.lines) >= calls_before + BALANCE_CALLS, CHANGE_TIMEOUT_S)
        results = parse_calls(load.finish())
        failed = [call for call in results if call.failed]
        # A call in flight on the killed instance cannot be retried, because its request may have been processed.
        aborted = [call for call in failed if call.started_s <= killed_at + 0.1]
        runner.require(
            len(failed) == len(aborted) <= in_flight_failures_max and len(results) >= 10 + BALANCE_CALLS,
            f"{len(failed)} of {len(results)} calls failed with {what}: {[call.response for call in failed[:3]]}",
        )
        slowest = max(call.duration_ms for call in results if not call.failed)
        in_flight = f" ({len(aborted)} was in flight on the killed app, so a retry was not safe)" if aborted else ""
        runner.confirm(
            f"{len(results)} calls meanwhile, {len(results) - len(aborted)} succeeded{in_flight}, "
            f"slowest {slowest:.0f} ms."
        )
        self.measurements.append(
            (f"calls during {what}: succeeded / all", f"{len(results) - len(aborted)} / {len(results)}")
        )
        self.measurements.append((f"slowest call during {what}", f"{slowest:.0f} ms"))

    def leader_killed(self) -> None:
        runner = self.runner
        runner.title(8, "The Raft leader is killed with kill -9: a new one is elected, and calls are unaffected")
        dir_flag = ["-dir", str(runner.directory / "cluster")]
        supervisor = Supervisor(Layout(runner.directory / "cluster"))
        old_leader = supervisor.leader()
        runner.require(bool(old_leader), "no server reports being the leader")
        before = runner.lictor("intentions", "list", "-json", host=0, quiet=True).stdout
        write_durations: list[float] = []

        def kill() -> None:
            runner.lictor("cluster", "kill", old_leader, *dir_flag)
            started = time.monotonic()
            Api(runner.hosts[0], wait_s=15.0).kv.put("demo/after-leader-kill", b"written")
            write_durations.append(time.monotonic() - started)

        self._under_load(kill, "the leader's failure", in_flight_failures_max=0)
        leader = wait_until(lambda: (name := supervisor.leader()) != old_leader and name, CHANGE_TIMEOUT_S, POLL_S)
        runner.require(leader not in ("", old_leader), f"no new leader: {leader or 'none'} leads")
        elapsed = self._measure("leader killed: next write acknowledged after", write_durations[0])
        runner.confirm(f"{leader} is the new leader; a write sent when the kill command returned took {elapsed}.")
        after = runner.lictor("intentions", "list", "-json", host=1, quiet=True).stdout
        runner.require(before == after, "the intentions changed after the leader was killed")
        runner.lictor("cluster", "start", old_leader, *dir_flag)
        progress = self._caught_up(supervisor, old_leader)
        runner.lictor("cluster", "status", *dir_flag)
        runner.confirm(f"The intentions are unchanged; {old_leader} is back and has caught up ({progress}).")

    def _caught_up(self, supervisor: Supervisor, name: str) -> str:
        target_index = max(item.applied for item in supervisor.status())

        def applied() -> int:
            index = next(item.applied for item in supervisor.status() if item.name == name)
            return index if index >= target_index else 0

        index = wait_until(applied, CHANGE_TIMEOUT_S)
        self.runner.require(bool(index), f"{name} did not catch up to index {target_index}")
        return f"applied index {index}"

    def keep_calling(self) -> None:
        """Leave two clients running that call the server every 200 ms: one allowed, one denied."""
        runner = self.runner
        echo("\n", end="")
        echo(Styled("The client keeps calling, and so does a guest that no intention allows", "bold"))
        runner.lictor("services", "register", "-name", "echo-guest", "-port", "0", "-id", "echo-guest-1", host=0)
        client = (sys.executable, "-I", app("echo_client"), "steady")
        self._sidecar("echo-guest-1", 0, "-upstreams", UPSTREAM, "--", *client)
        runner.client("steady", self.address)
