"""Finds Consul's agent and sidecars among this host's services, with the arguments that they really run with."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from string import Template
from typing import NamedTuple

import psutil

from cli.errors import CliError
from cli.terminal.input.files import read_text
from node.host.host_tokens import file_name_problem
from node.host.systemctl import running_services
from node.host.users import User
from proxy.net.proc import process_status

MANUAL_ADVICE = "Use your own commands instead: see docs/tasks/migrate-without-systemd.md"
_SHELLS = ("sh", "bash", "dash")
_ARGUMENTS = re.compile(r"argv\[\]=(.*?) ;")


class Program(NamedTuple):
    """A service that runs Consul's binary."""

    unit: str
    arguments: list[str]
    """Those after the binary's name."""
    environment: Mapping[str, str]
    directory: Path
    user: User
    ports: tuple[int, ...] = ()
    """The TCP ports on which it listens."""


class Sidecar(NamedTuple):
    """A service that runs ``consul connect proxy`` or ``consul connect envoy``."""

    unit: str
    instance: str
    token: str
    dependent_ports: tuple[int, ...] = ()
    """The ports that work only while the agent does. Consul's built-in proxy asks it about each connection."""


def consul_programs() -> list[Program]:
    """Return the services whose only job is to run Consul's binary. Raises CliError."""
    programs = []
    for service in running_services("Id", "MainPID", "ExecStart"):
        with suppress(psutil.Error, OSError):  # it has exited
            process = _main_process(int(service["MainPID"]))
            environment = process.environ()
            words = _started_with(process, service.get("ExecStart", ""), environment)
            if arguments := consul_arguments(words):
                directory = Path(process.cwd())
                ports = _ports_of(process)
                programs.append(Program(service["Id"], arguments, environment, directory, _user_of(process), ports))
    return programs


def _main_process(pid: int) -> psutil.Process:
    """Return a service's process, looking through a shell that only waits for it."""
    process = psutil.Process(pid)
    children = process.children() if Path(process.exe()).name in _SHELLS else []
    return children[0] if len(children) == 1 else process


def _ports_of(process: psutil.Process) -> tuple[int, ...]:
    return tuple(item.laddr.port for item in process.net_connections("tcp") if item.status == psutil.CONN_LISTEN)


def _user_of(process: psutil.Process) -> User:
    groups = process_status(process.pid)["Groups"]
    return User(process.uids().effective, process.gids().effective, tuple(map(int, groups)))


def _started_with(process: psutil.Process, exec_start: str, environment: Mapping[str, str]) -> list[str]:
    """Return a process's command line. ``consul connect envoy`` has replaced its own with Envoy's."""
    match = _ARGUMENTS.search(exec_start)
    if match is None or "envoy" not in process.name():
        return process.cmdline()
    return Template(match[1]).safe_substitute(environment).split()


def consul_arguments(words: Sequence[str]) -> list[str]:
    """Return the arguments of a command line that runs Consul's binary; otherwise none."""
    return list(words[1:]) if words and Path(words[0]).name.startswith("consul") else []


def agent_among(programs: Sequence[Program]) -> Program | None:
    """Return the agent, if one is running. Raises CliError if several are."""
    agents = [program for program in programs if program.arguments[0] == "agent"]
    if len(agents) > 1:
        raise CliError(
            f"several units run Consul's agent: {', '.join(item.unit for item in agents)}. {MANUAL_ADVICE}"
        )
    return agents[0] if agents else None


def sidecars_among(programs: Sequence[Program]) -> Iterator[Sidecar]:
    """Yield the sidecars. Raises UserFacingError for a proxy that the package's unit cannot replace."""
    for program in programs:
        if program.arguments[:2] not in (["connect", "proxy"], ["connect", "envoy"]):
            continue
        instance = _flag(program, "sidecar-for") or program.environment.get("CONNECT_SIDECAR_FOR", "")
        if not instance:
            raise CliError(f"{program.unit} runs a gateway, or a proxy without -sidecar-for. {MANUAL_ADVICE}")
        if problem := file_name_problem(instance):
            raise CliError(f"{program.unit}: {problem}. {MANUAL_ADVICE}")
        is_built_in = program.arguments[1] == "proxy"
        yield Sidecar(program.unit, instance, _token_of(program), program.ports if is_built_in else ())


def _token_of(program: Program) -> str:
    """Return a proxy's token, with Consul's precedence."""
    return (
        _token_in(program, _flag(program, "token-file"))
        or _flag(program, "token")
        or _token_in(program, program.environment.get("CONSUL_HTTP_TOKEN_FILE", ""))
        or program.environment.get("CONSUL_HTTP_TOKEN", "")
    )


def _token_in(program: Program, file: str) -> str:
    if not file:
        return ""
    with program.user.acting():
        return read_text(str(program.directory / file)).strip()


def _flag(program: Program, name: str) -> str:
    for word, following in pairwise([*program.arguments, ""]):
        spelling, has_value, value = word.partition("=")
        if spelling in (f"-{name}", f"--{name}"):
            return value if has_value else following
    return ""
