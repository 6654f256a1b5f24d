"""``lictor operator federation``: the status of links and replication, and the choice of the primary datacenter."""

from cli.api.client import API_FLAGS, Api
from cli.errors import CliError, Rejected, UserFacingError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note, one_line, print_table
from cli.terminal.rows import Columns, or_dash, print_if_json, print_rows
from node.backend.protocol.replication_rpcs import BLOCKED, FAILING, ReplicationStatus
from raftstate.model.reason_codes import PROMOTION_PENDING
lazy from node.api.client.results import DiscardedRow, LinkStatus, Promotion
lazy from node.observability.diagnosis.catalog.cluster import UNBLOCK
lazy from node.observability.diagnosis.rules.cluster import blocked_replication

_FLAGS = (Flag("json", "print the API response as JSON", switch=True), *API_FLAGS)
PROMOTE_DETAILS = """
Run this against an agent of the secondary that is to become the primary. The current primary hands over, and no
write is lost. If it cannot, the command fails. With -force, this datacenter's copy then becomes the source. When the
previous primary returns, it becomes a secondary, and `lictor operator federation discarded` lists its overwritten
changes.
"""
REPLICATE_DETAILS = """
A new secondary does not replicate while it has policies, roles, global tokens, configuration entries or intentions
that the primary lacks. With -replace they are overwritten, and `lictor operator federation discarded` lists them.
If the primary was rebuilt, this datacenter's copy may be newer: `lictor operator federation promote -force` keeps it.
"""

commands = Commands()


@commands.add("operator federation status", *_FLAGS, example="-json")
def status(args: Args) -> None:
    """Show the primary datacenter, the state and lag of replication, and the links to other datacenters."""
    response = Api.of(args).federation.status().fetch()
    if print_if_json(args, response):
        return
    if (replication := response["Replication"]) is not None:
        _print_replication(response["Datacenter"], replication)
        echo()
    columns: Columns[LinkStatus] = {
        "Link": lambda row: row["Datacenter"],
        "State": lambda row: row["State"],
        "RTT": lambda link: f"{link['RTTMs']:.1f}ms" if link["State"] == "up" else "-",
        "Servers": lambda link: f"{sum(item['State'] == 'up' for item in link['Servers'])}/{len(link['Servers'])}",
        "Error": _link_error,
    }
    print_rows(args, response["Links"], columns, empty="This datacenter has no links to others.")


def _link_error(link: LinkStatus) -> str:
    if link["State"] != "up":
        return str(link["LastError"])
    return f"it cannot connect to this datacenter: {link['ReturnError']}" if link["ReturnError"] else "-"


def _print_replication(datacenter: str, replication: ReplicationStatus) -> None:
    lag = "unknown" if replication["LagMs"] is None else f"{replication['LagMs'] / 1000:.1f}s"
    row = (datacenter, replication["PrimaryDatacenter"], replication["Epoch"], replication["State"], lag)
    print_table(("Datacenter", "Primary", "Epoch", "Replication", "Lag"), [row])
    if replication["State"] == FAILING:
        echo(f"\nReplication is failing: {one_line(replication['LastErrorMessage'])}")
    elif replication["State"] == BLOCKED:
        echo(f"\nReplication is blocked: {_conflicts(datacenter, replication)}")
    if count := replication["DiscardedChanges"]:
        echo(f"\nReplication has overwritten {count} change(s). See: lictor operator federation discarded")


def _conflicts(datacenter: str, replication: ReplicationStatus) -> str:
    """Return the objects that block replication, and the ways to unblock it."""
    names = [one_line(name) for name in replication["Conflicts"]]
    if omitted := replication["ConflictCount"] - len(names):
        names.append(f"and {omitted} more")
    blocked = blocked_replication(datacenter, replication)
    lines = (
        f"it would overwrite these objects, which differ from those of {replication['PrimaryDatacenter']}:",
        *(f"  {name}" for name in names),
        f"To unblock it, {blocked.format(UNBLOCK[blocked.case])}",
    )
    return "\n".join(lines)


@commands.add(
    "operator federation promote",
    Flag(
        "force", "promote it even if the primary cannot hand over, and discard the changes that it lacks", switch=True
    ),
    *_FLAGS,
    example="-http-addr 10.2.0.11:8500",
    details=PROMOTE_DETAILS,
)
def promote(args: Args) -> None:
    """Make this datacenter the primary, from which the others replicate."""
    result = _promotion(Api.of(args), force=args.boolean("force"))
    if print_if_json(args, result):
        return
    name = result["PrimaryDatacenter"]
    previous = result["PreviousPrimary"]
    echo(f"{name} is {'now' if previous else 'already'} the primary datacenter (epoch {result['Epoch']}).")
    if result["HandedOver"]:
        echo(f"{previous} handed over all of its changes, and is now a secondary.")
    elif count := result["ConflictCount"]:
        echo(
            f"Replication was blocked, because {count} global object(s) of {previous} differ. This datacenter's copy "
            f"overwrites all of {previous}'s; to list the changes that {previous} loses: lictor operator federation "
            f"discarded -datacenter {previous}"
        )
    elif previous:
        since = f" after {result['LastSuccess']}" if result["LastSuccess"] else ""
        echo(f"{previous} did not hand over. Changes that it accepted{since} may be missing.")
    if result["Unreachable"]:
        echo(f"These datacenters could not be notified yet: {', '.join(result['Unreachable'])}")
        echo(f"They cannot replicate from {name} until their links to it are up. For the cause, run: lictor status")


def _promotion(api: Api, *, force: bool) -> Promotion:
    """Start a promotion, and return its result once it has finished."""
    while True:
        try:
            return api.federation.promote(force=force)
        except Rejected as error:
            if error.reason != PROMOTION_PENDING:
                raise
            note(f"Still running: {one_line(str(error))}")


@commands.add(
    "operator federation replicate",
    Flag("replace", "overwrite this datacenter's own global objects with those of the primary", switch=True),
    *_FLAGS,
    example="-replace",
    details=REPLICATE_DETAILS,
)
def replicate(args: Args) -> None:
    """Retry replication from the primary datacenter now."""
    api = Api.of(args)
    result = api.federation.replicate(replace=args.boolean("replace"))
    primary = result["PrimaryDatacenter"]
    as_json = print_if_json(args, result)
    if result["State"] == FAILING:
        raise CliError(f"cannot replicate from {primary}: {result['LastErrorMessage']}")
    if result["State"] == BLOCKED:
        raise CliError(f"replication is blocked: {_conflicts(api.federation.status().fetch()['Datacenter'], result)}")
    if not as_json:
        echo(f"{'Replicating from' if result['State'] == 'replicating' else 'Still synchronizing with'} {primary}.")
        if count := result["DiscardedChanges"]:
            echo(f"Replication has overwritten {count} change(s). See: lictor operator federation discarded")


@commands.add(
    "operator federation discarded",
    Flag("clear", "delete the list, once you have reviewed it", switch=True),
    *_FLAGS,
    example="-json",
)
def discarded(args: Args) -> None:
    """List the changes that this datacenter had accepted and that replication overwrote; -json adds their content."""
    api = Api.of(args)
    if args.boolean("clear"):
        count = api.federation.clear_discarded()
        if not print_if_json(args, count):
            echo(f"Cleared {count} discarded change(s).")
        return
    columns: Columns[DiscardedRow] = {
        "Object": lambda row: row["Object"],
        "Change": lambda row: row["Change"],
        "Discarded": lambda row: or_dash(row["DiscardedAt"]),
    }
    print_rows(args, api.federation.discarded().fetch(), columns, empty="Replication has discarded no changes.")


def replication_source(api: Api) -> str | None:
    """Return the datacenter that this one replicates from: empty if there is none, and None if that is unknown."""
    try:
        return str(api.acl.replication().fetch()["SourceDatacenter"])
    except UserFacingError:
        pass  # ACLs are disabled, so the operator endpoint needs no token
    try:
        status = api.federation.status().fetch()["Replication"]
    except UserFacingError:
        return None
    return "" if status is None or status["State"] == "primary" else str(status["PrimaryDatacenter"])
