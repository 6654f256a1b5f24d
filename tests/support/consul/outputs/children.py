"""The environment and the signals that ``lock`` and ``watch`` give their children."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.consul.outputs.agent import Agent, agent
from tests.support.consul.outputs.comparison import Deliberate, Recording, Subject
from tests.support.promises import PATIENCE_S, wait_until

_CHILD = """
import json, os, signal, sys
numbers = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
parent = os.getppid()
print(json.dumps({"environment": dict(os.environ), "stdin": sys.stdin.read()}), flush=True)
received, has_parent = None, True
while has_parent and not received:
    has_parent = os.getppid() == parent
    received = signal.sigtimedwait(numbers, 0.05)
print(signal.Signals(received.si_signo).name if received else "none", flush=True)
"""
"""Reports how it was started, and the first signal that it gets before its parent exits."""
_TYPED = "typed"
_COMMANDS = {
    "lock": ("lock", "-shell=false", "job/{}"),
    "semaphore": ("lock", "-shell=false", "-n=2", "jobs/{}"),
    "watch": ("watch", "-shell=false", "-type=key", "-key=absent"),
}


def record(program: Sequence[str], directory: Path) -> Recording:
    recording: Recording = {}
    with agent(program, directory, {}) as server:
        for name, words in _COMMANDS.items():
            signals = recording[f"{name}: signals"] = {}
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
                with _with_child(server, [word.format(number.name) for word in words]) as (process, start):
                    recording[f"{name}: environment"] = _added_variables(server, start["environment"])
                    recording[f"{name}: stdin"] = start["stdin"]
                    process.send_signal(number)
                    signals[number.name] = _line(process)
        with _with_child(server, ("lock", "-shell=false", "lost")) as (process, _):
            session = wait_until(lambda: server.call("GET", "kv/lost/.lock")[0].get("Session"))
            server.call("PUT", f"session/destroy/{session}")
            recording["lock: lost"] = _line(process)
    return recording


@contextmanager
def _with_child(server: Agent, words: Sequence[str]) -> Iterator[tuple[subprocess.Popen[str], dict[str, Any]]]:
    """Run a command until its child has started. Yield the command's process, and the child's report."""
    typed = server.directory / "stdin"
    typed.write_text(_TYPED)
    command = [*server.program, *words, sys.executable, "-I", "-S", "-c", _CHILD]
    with (
        typed.open() as stdin,
        subprocess.Popen(command, env=server.environment, stdin=stdin, stdout=subprocess.PIPE, text=True) as process,
    ):
        try:
            yield process, json.loads(_line(process))
            process.wait(PATIENCE_S)
        finally:
            process.kill()


def _line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def _added_variables(server: Agent, variables: dict[str, str]) -> dict[str, str]:
    """Python itself sets ``LC_CTYPE``."""
    names = [
        name for name, value in variables.items() if server.environment.get(name) != value and name != "LC_CTYPE"
    ]
    return {name: "(number)" if variables[name].isdigit() else variables[name] for name in names}


def _with_lictor_names(variables: dict[str, str]) -> dict[str, str]:
    return variables | {name.replace("CONSUL_", "LICTOR_"): value for name, value in variables.items()}


SUBJECT = Subject(
    "children",
    record,
    deliberate=(
        Deliberate(
            "The child of `lock` also gets `LICTOR_LOCK_HELD`, and a watch's script also gets `LICTOR_INDEX`.",
            "Each variable has both names.",
            ".*: environment",
            _with_lictor_names,
        ),
        Deliberate(
            "The child of `lock` or `watch` gets each signal once and unchanged. Consul may send SIGTERM for SIGINT, "
            "or exit without passing the signal on.",
            "A child must not outlive its lock, and may use SIGHUP to reload.",
            ".*: signals",
            lambda received: {name: name for name in received},
        ),
        Deliberate(
            "The child of `lock` reads the command's standard input, unless you pass `-pass-stdin=false`.",
            "Pipelines and prompts work as they do without the lock.",
            "(lock|semaphore): stdin",
            lambda _: _TYPED,
        ),
    ),
)
