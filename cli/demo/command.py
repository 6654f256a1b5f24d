"""``lictor demo``: demonstrates the mesh on this machine. Every step is verified, and a failure exits with 1."""

from __future__ import annotations

import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from cli.client import Api
from cli.cluster.layout import Layout
from cli.cluster.ports import free_offset, free_ports
from cli.cluster.supervisor import Supervisor
from cli.demo.instructions import print_instructions
from cli.demo.stage import DemoRunner, app, calls, is_listening, wait_until
from cli.errors import CliError, UsageError
from cli.flags import Args, Commands, Flag
from cli.output import Styled, say

SETTLE_S = 5.0
"""How long a change may need to take effect before the step counts as failed."""
BALANCE_CALLS = 40
BALANCE_MIN = 10
WALKTHROUGH_PORT = 8080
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
    provided = args.text("dir")
    if provided and Path(provided).exists() and any(Path(provided).iterdir()):
        raise UsageError(f"lictor demo: {provided} is not empty. Use an empty directory, or omit -dir")
    directory = Path(provided or tempfile.mkdtemp(prefix="lictor-demo-")).absolute()
    directory.mkdir(parents=True, exist_ok=True)
    stage = DemoRunner(directory, free_offset(3, 2))
    before = {number: signal.signal(number, _interrupt) for number in (signal.SIGTERM, signal.SIGHUP)}
    began = time.monotonic()
    kept = failed = False
    try:
        walkthrough = Demo(stage)
        walkthrough.play()
        say()
        say(Styled("All steps passed", "green"), f"after {time.monotonic() - began:.0f} s. Measured:")
        for what, value in walkthrough.measured:
            say(f"   {what:<58} {value}")
        if args.on("keep"):
            walkthrough.keep_calling()
            running = [background for background in stage.backgrounds if background.process.poll() is None]
            print_instructions(stage.hosts, walkthrough.address, stage.directory, running)
            kept = True
        return 0
    except CliError as error:
        failed = True
        say()
        say(Styled("A step failed:", "red"), error)
        return 1
    finally:
        for number in before:
            signal.signal(number, signal.SIG_IGN)  # a second Ctrl-C must not leave processes behind
        if not kept:
            _clear(stage, remove=not provided, keep_logs=failed)
        for number, handler in before.items():
            signal.signal(number, handler)


def _interrupt(number: int, frame: object) -> None:
    raise KeyboardInterrupt


def _clear(stage: DemoRunner, *, remove: bool, keep_logs: bool) -> None:
    interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        logs = _copy_logs(stage) if keep_logs else ""
        stage.clear()
        if remove:
            shutil.rmtree(stage.directory, ignore_errors=True)
        if logs:
            say(f"The logs of the nodes and sidecars are in {logs}")
    finally:
        signal.signal(signal.SIGINT, interrupt)


def _time(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds < 1 else f"{seconds:.2f} s"


def _outcomes(lines: list[str]) -> list[bool]:
    """Return for each call whether it succeeded."""
    return [not call.failed for call in calls(lines)]


def _copy_logs(stage: DemoRunner) -> str:
    """Copy every log to a directory that stays, for the analysis of a failure."""
    kept = Path(tempfile.mkdtemp(prefix="lictor-demo-logs-"))
    for log in stage.directory.rglob("*.log"):
        shutil.copy(log, kept / (log.name if log.parent.name == "logs" else f"{log.parent.name}.log"))
    return str(kept)


class Demo:
    """The steps of the demo, in order."""

    def __init__(self, stage: DemoRunner) -> None:
        self.stage = stage
        self.ports = free_ports(WALKTHROUGH_PORT, 2)
        self.address = ""
        """The client's upstream, as ``connect env`` prints it."""
        self.measured: list[tuple[str, str]] = []

    def play(self) -> None:
        """Run every step. Raises :class:`cli.demo.stage.StepFailed` at the first that fails."""
        self.start_cluster()
        self.start_apps()
        self.refused_without_intention()
        self.allowed_by_intention()
        self.refused_after_deletion()
        self.refused_after_revocation()
        self.balanced()
        self.instance_killed()
        self.leader_killed()

    # -- helpers ------------------------------------------------------------------------------------------------

    def _measure(self, what: str, seconds: float) -> str:
        """Record a time, and return it as text."""
        rendered = _time(seconds)
        self.measured.append((what, rendered))
        return rendered

    def _call(self) -> tuple[bool, str]:
        done = self.stage.call(self.address)
        return done.returncode == 0, (done.stdout or done.stderr).strip()

    def _changes(self, allowed: bool, what: str, *command: str) -> tuple[str, str]:
        """Run a command during continuous calls, and wait until they are all allowed or all denied.

        Returns (the time from the command to the change, the response to the first call after it).
        """
        stage = self.stage
        load = stage.client("load", self.address)
        stage.require(bool(wait_until(lambda: len(load.lines) >= 3, SETTLE_S)), "the client makes no calls")
        typed = time.monotonic()
        stage.lictor(*command, host=0)
        returned = time.monotonic()
        settled = wait_until(lambda: _outcomes(load.lines[-5:]) == [allowed] * 5, SETTLE_S)
        found = calls(load.finish())
        stage.require(settled, f"{what}, but the client still gets {found[-1].answer!r}")
        stage.require(_outcomes(load.lines[:3]) == [not allowed] * 3, f"{what} before the command was run")
        first = next(n for n, call in enumerate(found) if call.failed != allowed)
        back = [call.answer for call in found[first:] if call.failed == allowed]
        stage.require(not back, f"{what}, but a later call got {back[:1]}")
        took = _time(found[first].began_s + found[first].took_ms / 1000 - typed)
        self.measured.append((f"{what} after", f"{took} (the command itself took {_time(returned - typed)})"))
        return took, found[first].answer.removeprefix("!")

    def _verify_denied(self, what: str) -> str:
        """Call a few times: each must be denied, while the app itself is up."""

        text = ""
        for _ in range(3):
            works, text = self._call()
            self.stage.require(not works, f"{what}, but a call got through: {text}")
        self.stage.require(
            is_listening(self.ports[0]), "the echo server itself is down, so failed calls prove nothing"
        )
        return text

    # -- steps --------------------------------------------------------------------------------------------------

    def start_cluster(self) -> None:
        stage = self.stage
        stage.title(1, "Start a cluster: three Raft servers, and a client agent on each of two hosts")
        arguments = ["cluster", "up", "-servers", "3", "-clients", "2", "-dir", str(stage.directory / "cluster")]
        if stage.offset:
            stage.explain("The standard ports are in use on this machine, so this cluster uses others.")
            arguments += ["-port-offset", str(stage.offset)]
            stage.show(f"export LICTOR_HTTP_ADDR={stage.hosts[0]}")
        began = time.monotonic()
        stage.cluster_up = True
        stage.lictor(*arguments)
        self._measure("cluster up: five nodes ready after", time.monotonic() - began)
        stage.lictor("members", host=0)

    def start_apps(self) -> None:
        stage = self.stage
        stage.title(2, "An echo server and an echo client, each behind its sidecar")
        port = str(self.ports[0])
        stage.lictor("services", "register", "-name", "echo-server", "-port", port, "-id", "echo-server-1", host=0)
        stage.lictor("services", "register", "-name", "echo-client", "-port", "0", "-id", "echo-client-1", host=0)
        self._start_server("echo-server-1", 0, self.ports[0])
        self._sidecar("echo-client", "echo-client-1", 0, 0)
        printed = stage.lictor("connect", "env", "-service-id", "echo-client-1", host=0).stdout
        variables = dict(line.removeprefix("export ").split("=", 1) for line in printed.splitlines())
        self.address = variables["BACKEND_ADDR"]
        stage.confirm(f"The client app has only one setting: BACKEND_ADDR={self.address}, its own sidecar.")

    def _start_server(self, instance: str, host: int, port: int) -> None:
        self._sidecar(
            "echo-server", instance, host, port, "--", sys.executable, "-I", app("echo_server"),
            PORT=str(port),
        )  # fmt: skip
        self.stage.require(wait_until(lambda: is_listening(port), SETTLE_S), f"{instance} does not listen")

    def _sidecar(
        self, name: str, instance: str, host: int, port: int, *command: str, upstream: str = "", **variables: str
    ) -> None:
        home = self.stage.directory / instance
        home.mkdir()
        (home / "proxy.json").write_text(f'{{"services": [{{"name": "{name}", "port": {port}}}]}}\n')
        self.stage.sidecar(
            instance,
            host,
            [
                "-sidecar", "-proxy", "./proxy.json", "-register", "-name", name, "-id", instance, "-auto-register",
                "-service-id", instance, "-upstreams", upstream or f"backend:{self.ports[0]}", *command,
            ],
            variables,
        )  # fmt: skip

    def refused_without_intention(self) -> None:
        self.stage.title(3, "Without an intention the client may not call the server")
        text = self._verify_denied("there is no intention")
        self.stage.confirm(f"Denied. The client reports: {text}")

    def allowed_by_intention(self) -> None:
        stage = self.stage
        stage.title(4, "An intention allows it")
        took, text = self._changes(True, "intention created: calls succeed", *CREATE)
        expected = f"Hello from echo-server on port {self.ports[0]}!"
        stage.require(text == expected, f"the client expected {expected!r} but got {text!r}")
        works, text = self._call()
        stage.require(works, f"the call was refused: {text}")
        stage.confirm(f"{text}   (after {took})")

    def refused_after_deletion(self) -> None:
        stage = self.stage
        stage.title(5, "The intention is deleted: the open connection is closed, and new calls are denied")
        holding = stage.client("hold", self.address)
        holding.wait_line("holding", SETTLE_S)
        stage.explain("A client holds a connection on which the server sends a tick every 50 ms.")
        stage.explain("Another calls every 20 ms.")
        before = time.monotonic()
        took, text = self._changes(
            False, "intention deleted: calls denied",
            "intentions", "delete", "-from", "echo-client-1", "-to", "echo-server-1",
        )  # fmt: skip
        ended = float(holding.wait_line("ended", 1.0).split()[1])
        stage.require(ended > before, "the open connection was closed before the intention was deleted")
        holding.finish()
        stage.confirm(f"The open connection was closed, and calls were denied after {took}: {text}")
        self._verify_denied("the intention was deleted")

    def refused_after_revocation(self) -> None:
        stage = self.stage
        stage.title(6, "The client's identity is revoked although an intention allows it; then it is restored")
        self._changes(True, "intention created again: calls succeed", *CREATE)
        took, text = self._changes(
            False, "identity revoked: calls denied", "identity", "revoke", "-service-id", "echo-client-1"
        )
        stage.lictor("intentions", "list", host=0)
        self._verify_denied("the identity was revoked")
        stage.confirm(f"The intention still exists, but calls were denied after {took}: {text}")
        took, _ = self._changes(
            True, "identity restored: calls succeed", "identity", "restore", "-service-id", "echo-client-1"
        )
        stage.confirm(f"Restored: calls succeed again after {took}.")

    def balanced(self) -> None:
        stage = self.stage
        stage.title(7, "Load balancing and failover: add a second instance on the other host, then kill it")
        port = str(self.ports[1])
        stage.lictor("services", "register", "-name", "echo-server", "-port", port, "-id", "echo-server-2", host=1)
        self._start_server("echo-server-2", 1, self.ports[1])
        stage.lictor("intentions", "create", "-from", "echo-client", "-to", "echo-server", "-verb", "http", host=0)
        second = f"on port {port}!"
        stage.require(
            wait_until(lambda: second in self._call()[1], SETTLE_S), "the second instance was not called in time"
        )
        load = stage.client("load", self.address)
        wait_until(lambda: len(load.lines) >= BALANCE_CALLS, SETTLE_S)
        found = calls(load.finish())
        counts = Counter(call.answer for call in found)
        stage.require(len(counts) == 2, f"expected responses from two instances and nothing else, got {dict(counts)}")
        stage.require(min(counts.values()) >= BALANCE_MIN, f"the calls are not balanced: {dict(counts)}")
        stage.confirm(
            f"{len(found)} calls went to both: " + ", ".join(f"{n} x {a!r}" for a, n in sorted(counts.items()))
        )

    def instance_killed(self) -> None:
        stage = self.stage
        victim = next(background for background in stage.backgrounds if background.name == "echo-server-2")

        def kill() -> None:
            stage.show("kill -9  (echo-server-2: the app and its sidecar)")
            victim.signal(signal.SIGKILL)

        self._under_load(kill, "the killed instance", cut_at_most=1)

    def _under_load(self, fault: Callable[[], None], what: str, *, cut_at_most: int) -> None:
        """Inject a fault during continuous calls. All must succeed, except those in flight on the killed process."""

        stage = self.stage
        load = stage.client("load", self.address)
        wait_until(lambda: len(load.lines) >= 10, SETTLE_S)
        killed_at = time.monotonic()
        fault()
        after = len(load.lines)
        wait_until(lambda: len(load.lines) >= after + BALANCE_CALLS, SETTLE_S)
        found = calls(load.finish())
        failed = [call for call in found if call.failed]
        # A call in flight on the killed instance cannot be retried, because its request may have been processed.
        cut = [call for call in failed if call.began_s <= killed_at + 0.1]
        stage.require(
            len(failed) == len(cut) <= cut_at_most and len(found) >= 10 + BALANCE_CALLS,
            f"{len(failed)} of {len(found)} calls failed with {what}: {[call.answer for call in failed[:3]]}",
        )
        slowest = max(call.took_ms for call in found if not call.failed)
        in_flight = f" ({len(cut)} was in flight on it and failed)" if cut else ""
        stage.confirm(
            f"{len(found)} calls meanwhile, {len(found) - len(cut)} succeeded{in_flight}, slowest {slowest:.0f} ms."
        )
        self.measured.append((f"calls during {what}: succeeded / all", f"{len(found) - len(cut)} / {len(found)}"))
        self.measured.append((f"slowest call during {what}", f"{slowest:.0f} ms"))

    def leader_killed(self) -> None:
        stage = self.stage
        stage.title(8, "The Raft leader is killed with kill -9: a new one is elected, and calls are unaffected")
        where = ["-dir", str(stage.directory / "cluster")]
        supervisor = Supervisor(Layout(stage.directory / "cluster"))
        old = supervisor.leader()
        stage.require(bool(old), "no server reports being the leader")
        before = stage.lictor("intentions", "list", "-json", host=0, quiet=True).stdout
        gap: list[float] = []

        def kill() -> None:
            stage.lictor("cluster", "kill", old, *where)
            began = time.monotonic()
            Api(stage.hosts[0], wait_s=15.0).put("/v1/kv/demo/after-leader-kill", b"written")
            gap.append(time.monotonic() - began)

        self._under_load(kill, "the leader's failure", cut_at_most=0)
        new = wait_until(lambda: (name := supervisor.leader()) != old and name, SETTLE_S)
        stage.require(new not in ("", old), f"no new leader: {new or 'none'} leads")
        took = self._measure("leader killed: next write acknowledged after", gap[0])
        stage.confirm(
            f"{new} is the new leader; a write that began right after the kill was acknowledged {took} later."
        )
        after = stage.lictor("intentions", "list", "-json", host=1, quiet=True).stdout
        stage.require(before == after, "the intentions changed after the leader was killed")
        stage.lictor("cluster", "start", old, *where)
        stage.lictor("cluster", "status", *where)
        caught = self._caught_up(supervisor, old)
        stage.confirm(f"Nothing acknowledged was lost; {old} is back and has caught up ({caught}).")

    def _caught_up(self, supervisor: Supervisor, name: str) -> str:
        goal = max(item.applied for item in supervisor.status())

        def applied() -> int:
            index = next(item.applied for item in supervisor.status() if item.name == name)
            return index if index >= goal else 0

        index = wait_until(applied, SETTLE_S)
        self.stage.require(bool(index), f"{name} did not catch up to index {goal}")
        return f"applied index {index}"

    def keep_calling(self) -> None:
        """Leave two clients running that call the server every 200 ms: one allowed, one denied."""
        stage = self.stage
        say("\n", end="")
        say(Styled("The client keeps calling, and so does a guest that no intention allows", "bold"))
        stage.lictor("services", "register", "-name", "echo-guest", "-port", "0", "-id", "echo-guest-1", host=0)
        client = (sys.executable, "-I", app("echo_client"), "steady")
        # Name the service: an upstream with only a port does not resolve to a service that denies the caller.
        self._sidecar("echo-guest", "echo-guest-1", 0, 0, "--", *client, upstream="backend=echo-server")
        stage.client("steady", self.address)
