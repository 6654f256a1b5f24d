"""``lictor secure``: starts the replacement of the keys that derive from ``encrypt``, and shows its progress."""

import math
from pathlib import Path

from cli.api.client import API_FLAGS, Api
from cli.api.member_versions import ALIVE, LEFT
from cli.commands.keys.cluster_keys import KEEP_RECOVERY_FILE, POLL_S, poll_status, read_status
from cli.commands.keys.recovery import ensure_recovery_file
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note, one_line
from cli.terminal.progress import Progress
from node.waiting import polls
from raftstate.model.rows.cluster_keys import CLUSTER_KEY, DONE, MESH_CA, NODE_CA, SECURE_STEPS
lazy from node.api.client.results import KeyRingStatus

DEFAULT_FILE = "lictor-recovery.key"
SHOWN_MAX = 10
_STEPS = {
    CLUSTER_KEY: "Replace the cluster key, and seal every secret again",
    NODE_CA: "Replace the node CA, and every node's certificate",
    MESH_CA: "Replace the mesh CA's root",
}

commands = Commands()


@commands.add(
    "secure",
    Flag("recovery-file", f"the recovery file to create or to use (default {DEFAULT_FILE})", "FILE"),
    Flag("dry-run", "show what would happen, and change nothing", switch=True),
    *API_FLAGS,
    example="-dry-run",
)
def secure(args: Args) -> None:
    """Replace every key that derives from the encrypt key, without downtime.

    Afterwards, encrypt admits only client agents, and a restore needs the recovery file. The servers do the work: if
    this command is interrupted they continue, and running it again shows their progress.
    """
    api = Api.of(args)
    path = Path(args.text("recovery-file", DEFAULT_FILE))
    status = read_status(api)
    if not status["SecureStep"]:
        _warn_of_failed_nodes(api, status)
    if args.boolean("dry-run"):
        _print_plan(status, path)
    else:
        if not status["SecureStep"]:
            if ensure_recovery_file(api, path):
                echo(f"Wrote the recovery file {path}. {KEEP_RECOVERY_FILE}")
            api.keys.secure()
        echo("`encrypt` no longer admits servers or datacenters.")
        _follow(api)
        echo("Done. Take a new backup: lictor snapshot save -encrypt FILE")
        echo(
            "The old mesh root stays trusted for now: lictor ca roots. To end that at once: lictor ca rotate -leaked"
        )
    _print_exposed(api)


def _warn_of_failed_nodes(api: Api, status: KeyRingStatus) -> None:
    if status["Unreachable"]:
        note(f"Warning: the steps wait until these servers are up or removed: {', '.join(status['Unreachable'])}")
    members = api.agent.members().fetch()
    failed = [row["Name"] for row in members if row["Status"] not in (ALIVE, LEFT) and row["Tags"]["role"] == "node"]
    if failed:
        note(f"Warning: these client agents must join again, unless they are started first: {_some(failed)}")


def _print_plan(status: KeyRingStatus, path: Path) -> None:
    step = status["SecureStep"]
    echo("This cluster is secured." if step == DONE else "Nothing was changed. The remaining steps are:")
    if not step:
        id = status["RecoveryKeyID"]
        echo(
            f"- Check that {path} is the recovery file with key ID {id}"
            if id
            else f"- Write the recovery file {path}"
        )
        echo("- Stop admitting servers and datacenters by `encrypt`; stateless join tokens stop working")
    for name in SECURE_STEPS[SECURE_STEPS.index(step or CLUSTER_KEY) : -1]:
        echo(f"- {_STEPS[name]}")


def _follow(api: Api) -> None:
    """Print each step when it has finished."""
    with Progress("Starting") as progress:
        for number, (name, text) in enumerate(_STEPS.items(), 1):
            for _ in polls(math.inf, POLL_S):
                status = poll_status(api)
                if status["SecureStep"] != name:
                    break
                waits_for = f"; waiting for {_some(status['WaitsFor'])}" if status["WaitsFor"] else ""
                progress.step = f"Step {number} of {len(_STEPS)}: {text}{waits_for}"
            echo(f"Step {number} of {len(_STEPS)} is done: {text}")


def _print_exposed(api: Api) -> None:
    if exposed := api.keys.exposed().fetch():
        echo("With `encrypt`, older snapshots still reveal these secrets. Delete those snapshots, or replace:")
        for kind, ids in exposed.items():
            echo(f"  {kind}: {_some(ids)}")


def _some(names: list[str]) -> str:
    more = f", and {len(names) - SHOWN_MAX} more" if len(names) > SHOWN_MAX else ""
    return one_line(", ".join(names[:SHOWN_MAX])) + more
