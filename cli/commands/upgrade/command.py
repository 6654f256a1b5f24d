"""``lictor upgrade``: a rolling upgrade that runs a command for each node and checks health before the next."""

import math
import os
import subprocess
import time
from collections.abc import Container, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from cli.api.client import API_FLAGS, Api
from cli.api.member_versions import ALIVE, LEFT, mixed_versions, version_of
from cli.commands.kv.lock import program
from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.old_members import require_previous_release
from cli.commands.upgrade.preview import Preview, preview, release
from cli.commands.upgrade.progress import ClusterIdentity, Progress
from cli.errors import CliError, Rejected, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag, duration
from cli.terminal.output import echo, note, one_line, print_json, print_table
from node.api.client.liveness import restart_obstacle
from node.version import LICTOR_VERSION
from node.waiting import polls

PROGRESS_FILE = "lictor-upgrade.json"
HEALTH_TIMEOUT_S = 300.0
POLL_S = 1.0
HEALTHY_POLLS = 3
"""How many consecutive polls must be healthy, because a node's failure takes a moment to show."""
SPARE_WAIT_S = 10.0
EXIT_STOPPED = 130

commands = Commands()


class Member(NamedTuple):
    """A node of the cluster."""

    name: str
    address: str
    role: str
    """``server`` or ``client``."""
    version: str
    is_leader: bool
    node_id: str = ""


def upgrade_order(members: Sequence[Member]) -> list[Member]:
    """Return the members in the order in which they are upgraded.

    Servers go first, because newer agents make requests that older servers do not support. The leader is the last
    server, so that leadership moves only once.
    """
    return sorted(members, key=lambda item: (item.role != "server", item.is_leader, item.name))


def list_members(api: Api) -> tuple[list[Member], list[str]]:
    """Return the members, and the names of those that are not responding."""
    rows = [row for row in api.agent.members().rows() if row["Status"] != LEFT]
    leader = next((s["Node"] for s in api.raft.configuration().fetch()["Servers"] if s["Leader"]), "")
    members = []
    for row in rows:
        tags = row["Tags"]
        role = "server" if tags.get("role") in ("consul", "server") else "client"
        name = row["Name"]
        members.append(Member(name, row["Addr"], role, version_of(row), name == leader, tags.get("id", "")))
    return members, [row["Name"] for row in rows if row["Status"] != ALIVE]


def identify_cluster(api: Api, members: Sequence[Member]) -> ClusterIdentity:
    """Return the identity of the agent's cluster."""
    trust_domain = api.ca.roots().fetch()["TrustDomain"]
    server_ids = frozenset(member.node_id for member in members if member.role == "server" and member.node_id)
    return ClusterIdentity(api.own_datacenter.lower(), trust_domain, server_ids)


def failing_checks(api: Api, node: str) -> dict[str, str]:
    """Return a node's critical checks by id, each with its output."""
    rows = api.health.node_checks(node).visible() or []
    return {row["CheckID"]: str(row["Output"]) for row in rows if row["Status"] == "critical"}


def health_problem(api: Api, node: str, already_failing: dict[str, str]) -> str:
    """Return why the upgrade cannot continue yet, or "" if the cluster is healthy.

    ``already_failing`` has the checks of ``node`` that were failing before its upgrade.
    """
    members, unresponsive = list_members(api)
    if unresponsive:
        return f"{', '.join(unresponsive)} is not responding"
    health = api.raft.health().fetch(accepted=(429,))
    if unhealthy := [row["Name"] for row in health["Servers"] or () if not row["Healthy"]]:
        return f"{', '.join(unhealthy)} {'is' if len(unhealthy) == 1 else 'are'} not healthy yet"
    if not health["Healthy"]:
        return "the servers are not healthy"
    servers = sum(member.role == "server" for member in members)
    if servers >= 3 and not health["FailureTolerance"]:
        return "the cluster cannot tolerate a server failure"
    for check, output in failing_checks(api, node).items():
        if check not in already_failing:
            return f"check {check} of {node} is critical: {output}"
    return ""


def wait_until_healthy(api: Api, node: str, already_failing: dict[str, str], timeout_s: float) -> None:
    """Wait until the cluster is healthy. Raises UserFacingError with the reason on timeout."""
    for _ in polls(timeout_s, POLL_S, what="a healthy cluster"):
        reason = _problem_in_next_polls(api, node, already_failing)
        if not reason:
            return
    raise CliError(reason)


def _problem_in_next_polls(api: Api, node: str, already_failing: dict[str, str]) -> str:
    """Return the first problem that `HEALTHY_POLLS` polls in a row find; empty if there is none."""
    for _ in islice(polls(math.inf, POLL_S), HEALTHY_POLLS):
        try:
            reason = health_problem(api, node, already_failing)
        except Rejected:
            raise
        except UserFacingError as error:  # this host's own agent may be the one that is restarting
            reason = str(error)
        if reason:
            return reason
    return ""


@commands.add(
    "upgrade",
    Flag("node", "only this node; may be repeated (default: all)", "NAME", many=True),
    Flag("dry-run", "show the order, and the objects whose behavior will change", switch=True),
    Flag(
        "from",
        "with -dry-run: the oldest release that still runs (default: that of the oldest agent)",
        "VERSION",
        parse=release,
    ),
    Flag("finalize", "after an upgrade: enable all new features, and give up the rollback", switch=True),
    Flag("json", "with -dry-run or -finalize: print JSON", switch=True),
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

    Before you upgrade, run the new release's lictor upgrade -dry-run against the cluster. It needs no command, and
    changes nothing. Afterwards, the servers can be rolled back for a week, or until lictor upgrade -finalize.

    It stops before it changes anything if a member is older than the previous release.
    """
    command = program(args)
    if args.boolean("finalize"):
        _finalize(args, command)
        return 0
    dry_run = args.boolean("dry-run")
    if not dry_run and (args.boolean("json") or args.given("from")):
        raise UsageError("lictor upgrade: -json and -from require -dry-run")
    if not (command or dry_run):
        raise UsageError("lictor upgrade: the command that upgrades a node is missing. See: lictor upgrade -help")
    api = Api.of(args)
    api.load_subjects()  # the command may upgrade this host
    timeout_s = args.seconds("within", HEALTH_TIMEOUT_S)
    api.require_own_datacenter()
    require_previous_release(api, args.text("from"))
    members, _ = list_members(api)
    names = {member.name for member in members}
    selected = args.texts("node")
    if unknown := set(selected) - names:
        raise UsageError(f"lictor upgrade: no node is named {', '.join(sorted(unknown))}. See: lictor members")
    plan = upgrade_order([member for member in members if not selected or member.name in selected])
    path = Path(args.text("progress", PROGRESS_FILE))
    progress = Progress(path, command, identify_cluster(api, members)) if command else None
    if not args.boolean("json"):
        _print_plan(plan, command, progress.done if progress else ())
    if dry_run or progress is None:
        found = preview(Inventory(api), (member.version for member in members), args.text("from"))
        if args.boolean("json"):
            nodes = [
                {"Name": item.name, "Type": item.role, "Address": item.address, "Version": item.version}
                for item in plan
            ]
            print_json({"Nodes": nodes, **msgspec.to_builtins(found)})
        else:
            _print_preview(found)
        return 0
    remaining = [item for item in plan if item.name not in progress.done]
    try:
        for item in remaining:
            _upgrade_one(api, item, command, timeout_s)
            progress.add(item.name)
    except KeyboardInterrupt:
        echo(f"Stopped at {item.name}. Run the same command to resume")
        return EXIT_STOPPED
    progress.finish()
    echo(f"Done: {len(plan)} nodes")
    if api.has_hidden_results:
        note("Warning: ACLs hide some nodes or checks. Hidden nodes were not upgraded, and hidden checks may fail")
    if warning := mixed_versions(api.agent.members().rows()):
        note(f"Warning: {warning}")
    return 0


def _finalize(args: Args, command: Sequence[str]) -> None:
    if command or any(map(args.given, ("node", "dry-run", "from", "within", "progress", "shell"))):
        raise UsageError("lictor upgrade: -finalize takes no command and no other flag except -json")
    api = Api.of(args)
    require_previous_release(api)
    result = api.operator.finalize_upgrade()
    if args.boolean("json"):
        print_json(result)
    elif result["Changed"]:
        echo("Finalized the upgrade. The servers can no longer be rolled back.")
    else:
        echo("No changes: the upgrade is already finalized")


def _print_preview(found: Preview) -> None:
    echo()
    if found.changes:
        echo(f"These objects behave differently with {LICTOR_VERSION}:")
    elif not found.unchecked:
        echo(f"No object behaves differently with {LICTOR_VERSION}.")
    for item in found.changes:
        echo(one_line(f"- {item.kind} {item.name}: {item.change}"))
        if item.remedy:
            echo(one_line(f"  To prepare: {item.remedy}"))
    for text in found.notes:
        echo(f"Note: {text}")
    for reason in found.unchecked:
        echo(one_line(f"Not everything was checked: {reason}"))
    echo("Flags and configuration files cannot be checked from here, so also read docs/tasks/rolling-upgrade.md")


def _print_plan(plan: Sequence[Member], command: Sequence[str], done: Container[str]) -> None:
    def state(item: Member) -> str:
        if item.name in done:
            return "done"
        if item.is_leader:
            return "leader: upgraded after the other servers"
        return ""

    rows = [(n, item.name, item.role, item.address, item.version, state(item)) for n, item in enumerate(plan, 1)]
    print_table(("", "Node", "Type", "Address", "Version", ""), rows)
    if command:
        echo(f"Command to run for each node in turn: {' '.join(command)}")
    echo(
        "Each node is upgraded once all nodes respond, the servers are healthy, and no new check fails on the "
        "previous node."
    )


def _require_spare(api: Api, server: str) -> None:
    """Raise UserFacingError unless the other servers have just responded. A busy one may take a moment."""
    for _ in polls(SPARE_WAIT_S):
        obstacle = restart_obstacle(api, server)
        if not obstacle:
            return
    raise CliError(obstacle)


def _upgrade_one(api: Api, target: Member, command: Sequence[str], timeout_s: float) -> None:
    already_failing = failing_checks(api, target.name)
    try:
        wait_until_healthy(api, target.name, already_failing, 0.0)
        if target.role == "server":
            _require_spare(api, target.name)
    except UserFacingError as error:
        raise CliError(f"cannot upgrade {target.name} while {error}. Fix this, then run the same command") from None
    echo(f"{target.name}: upgrading")
    started = time.monotonic()
    variables = {**os.environ, "NODE": target.name, "ADDRESS": target.address, "ROLE": target.role}
    try:
        code = subprocess.run(command, env=variables, check=False).returncode
    except OSError as error:
        raise CliError(f"cannot run {command[0]}: {error.strerror}") from None
    resume_hint = (
        f"No further nodes were changed. Fix the problem, then run the same command to resume with {target.name}"
    )
    if code:
        raise CliError(f"{target.name}: the command exited with code {code}. {resume_hint}")
    try:
        wait_until_healthy(api, target.name, already_failing, timeout_s)
    except UserFacingError as error:
        raise CliError(
            f"{target.name}: not healthy {timeout_s:g} s after its upgrade: {error}. {resume_hint}"
        ) from None
    version = next((member.version for member in list_members(api)[0] if member.name == target.name), target.version)
    change = f"still {version}" if version == target.version else f"{target.version} -> {version}"
    extent = ", as far as the token may read" if api.has_hidden_results else ""
    echo(f"{target.name}: healthy after {time.monotonic() - started:.0f} s, version {change}{extent}")
