"""``lictor upgrade``: a rolling upgrade that runs a command for each node and checks health before the next."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from cli.client import API_FLAGS, Api, quote
from cli.commands.lock import program
from cli.errors import CliError, Rejected, UsageError
from cli.flags import Args, Commands, Flag, duration
from cli.member_versions import mixed_versions, version_of
from cli.output import note, print_table, say

PROGRESS_FILE = "lictor-upgrade.json"
WITHIN_S = 300.0
POLL_S = 1.0
HEALTHY_POLLS = 3
"""Consecutive healthy polls that are required, because a node's failure takes a moment to show."""
EXIT_STOPPED = 130
_ALIVE = 1

commands = Commands()


class Member(NamedTuple):
    """A node of the cluster."""

    name: str
    address: str
    role: str
    """``server`` or ``client``."""
    version: str
    leads: bool


def in_order(members: Sequence[Member]) -> list[Member]:
    """Return the upgrade order. Servers go first, because newer agents make requests that older servers do not
    support. The leader is the last server, so that leadership moves only once.
    """
    return sorted(members, key=lambda item: (item.role != "server", item.leads, item.name))


def members_of(api: Api) -> tuple[list[Member], list[str]]:
    """Return the members, and the names of those that are not responding."""
    rows = [row for row in api.rows("/v1/agent/members") if row["Status"] != 3]  # 3: it has left
    leader = next(
        (s["Node"] for s in api.get("/v1/operator/raft/configuration").json()["Servers"] if s["Leader"]), ""
    )
    found = []
    for row in rows:
        tags = row.get("Tags") or {}
        role = "server" if tags.get("role") in ("consul", "server") else "client"
        found.append(Member(row["Name"], row["Addr"], role, version_of(row), row["Name"] == leader))
    return found, [row["Name"] for row in rows if row["Status"] != _ALIVE]


def failing_checks(api: Api, node: str) -> dict[str, str]:
    """Return a node's critical checks by id, each with its output."""
    rows = api.get(f"/v1/health/node/{quote(node)}").json() or []
    return {row["CheckID"]: str(row["Output"]) for row in rows if row["Status"] == "critical"}


def health_problem(api: Api, node: str, known: dict[str, str]) -> str:
    """Return why the next node must wait; empty if healthy. ``known``: checks of ``node`` that already failed."""
    members, silent = members_of(api)
    if silent:
        return f"{', '.join(silent)} is not responding"
    health: dict[str, Any] = api.get("/v1/operator/autopilot/health", accepted=(429,)).json()
    if bad := [row["Name"] for row in health.get("Servers") or () if not row["Healthy"]]:
        return f"{', '.join(bad)} is not a healthy server yet"
    if not health.get("Healthy"):
        return "the servers are not healthy"
    servers = sum(member.role == "server" for member in members)
    if servers >= 3 and not health.get("FailureTolerance"):
        return "the cluster cannot tolerate a server failure"
    for check, output in failing_checks(api, node).items():
        if check not in known:
            return f"check {check} of {node} is critical: {output}"
    return ""


def wait_until_healthy(api: Api, node: str, known: dict[str, str], within_s: float) -> None:
    """Wait until the cluster is healthy. Raises CliError with the reason on timeout."""
    deadline, good, reason = time.monotonic() + within_s, 0, ""
    while good < HEALTHY_POLLS:
        try:
            reason = health_problem(api, node, known)
        except Rejected:
            raise
        except CliError as error:  # this host's own agent may be the one that is restarted
            reason = str(error)
        good = 0 if reason else good + 1
        if reason and time.monotonic() > deadline:
            raise CliError(reason)
        if good < HEALTHY_POLLS:
            time.sleep(POLL_S)


class Progress:
    """Records the upgraded nodes in a file, so that running the same command again resumes the upgrade."""

    def __init__(self, path: Path, command: Sequence[str]) -> None:
        """Raises CliError if the file belongs to another command."""
        self._path, self._command = path, list(command)
        self.done: list[str] = []
        try:
            kept = json.loads(path.read_text())
            known, self.done = kept["Command"], list(kept["Done"])
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise CliError(f"{path} cannot be read: {error}. Delete it to begin with the first node") from None
        if known != self._command:
            raise CliError(
                f"{path} belongs to an upgrade with another command ({' '.join(map(str, known))}), which has "
                f"upgraded {', '.join(self.done) or 'no node'}. Run that again, or delete the file"
            )

    def add(self, name: str) -> None:
        """Record that a node is upgraded."""
        self.done.append(name)
        new = self._path.with_name(f".{self._path.name}.new")
        new.write_text(json.dumps({"Command": self._command, "Done": self.done}, indent=2) + "\n")
        new.replace(self._path)

    def finish(self) -> None:
        """Remove the file."""
        self._path.unlink(missing_ok=True)


@commands.add(
    "upgrade",
    Flag("node", "only this node; may be repeated (default: all)", "NAME", many=True),
    Flag("dry-run", "show the order, and change nothing", switch=True),
    Flag("within", "how long a node may take to become healthy again (default 5m)", "TIME", parse=duration),
    Flag("progress", f"file that records the upgraded nodes (default {PROGRESS_FILE})", "FILE"),
    Flag("shell", "run the command in a shell (default: only if it is one string)", switch=True),
    *API_FLAGS,
    rest=True,
    example="-- 'ssh root@$ADDRESS upgrade-lictor'",
)
def upgrade(args: Args) -> int:
    """Run a rolling upgrade: run a command for each node in turn, and check health before the next.

    The command runs on this host, with the node's name in $NODE, its address in $ADDRESS and `server` or `client`
    in $ROLE. It should return once the node's agent is running again. Servers go first, with the leader last among
    them. After Ctrl-C or a failure, run the same command again to resume with that node.
    """
    command = program(args)
    if not command:
        raise UsageError("lictor upgrade: the command that upgrades a node is missing. See: lictor upgrade -help")
    api, within_s = Api.of(args), args.seconds("within", WITHIN_S)
    progress = Progress(Path(args.text("progress", PROGRESS_FILE)), command)
    members, _ = members_of(api)
    wanted = args.many("node")
    if unknown := set(wanted) - {member.name for member in members}:
        raise UsageError(f"lictor upgrade: no node is named {', '.join(sorted(unknown))}. See: lictor members")
    plan = in_order([member for member in members if not wanted or member.name in wanted])
    rows = [
        (n, item.name, item.role, item.address, item.version, _state(item, progress))
        for n, item in enumerate(plan, 1)
    ]
    print_table(("", "Node", "Type", "Address", "Version", ""), rows)
    say(f"Command to run for each node in turn: {' '.join(command)}")
    say(
        "The next node starts once all nodes respond, the servers are healthy, and no new check fails on the "
        "last node."
    )
    if args.on("dry-run"):
        return 0
    left = [item for item in plan if item.name not in progress.done]
    try:
        for item in left:
            _upgrade_one(api, item, command, within_s)
            progress.add(item.name)
    except KeyboardInterrupt:
        say(f"Stopped at {item.name}. Run the same command to resume")
        return EXIT_STOPPED
    progress.finish()
    say(f"Done: {len(plan)} nodes")
    if warning := mixed_versions(api.rows("/v1/agent/members")):
        note(f"Warning: {warning}")
    return 0


def _state(one: Member, progress: Progress) -> str:
    return "done" if one.name in progress.done else "leader: last of the servers" if one.leads else ""


def _upgrade_one(api: Api, one: Member, command: Sequence[str], within_s: float) -> None:
    known = failing_checks(api, one.name)
    try:
        wait_until_healthy(api, one.name, known, 0.0)
    except CliError as error:
        raise CliError(f"cannot upgrade {one.name} while {error}. Fix this, then run the same command") from None
    say(f"{one.name}: upgrading")
    began = time.monotonic()
    variables = {**os.environ, "NODE": one.name, "ADDRESS": one.address, "ROLE": one.role}
    try:
        code = subprocess.run(command, env=variables, check=False).returncode
    except OSError as error:
        raise CliError(f"cannot run {command[0]}: {error.strerror}") from None
    again = f"No further nodes were changed. Fix the problem, then run the same command to resume with {one.name}"
    if code:
        raise CliError(f"{one.name}: the command exited with code {code}. {again}")
    try:
        wait_until_healthy(api, one.name, known, within_s)
    except CliError as error:
        raise CliError(f"{one.name}: not healthy {within_s:g} s after its upgrade: {error}. {again}") from None
    version = next((member.version for member in members_of(api)[0] if member.name == one.name), one.version)
    change = f"still {version}" if version == one.version else f"{one.version} -> {version}"
    say(f"{one.name}: healthy after {time.monotonic() - began:.0f} s, version {change}")
