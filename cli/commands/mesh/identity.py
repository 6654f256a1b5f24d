"""``lictor identity``: revoke an identity before its certificate expires, and restore it."""

import json

from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, confirm
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note
from cli.terminal.rows import Columns, or_dash, print_rows
from node.api.desired_state.narrowing import REVOCATIONS
lazy from node.api.client.results import Revocation

MATCHED_HEADER = "X-Lictor-Matched"
UNREGISTERED_HEADER = "X-Lictor-Unregistered"
_KINDS = {"service-id": "instance", "service": "service", "serial": "serial"}

_SUBJECT = (
    Flag("service-id", "the instances with this ID, on every node", "ID"),
    Flag("node", "with -service-id: only the instance on this node", "NODE"),
    Flag("service", "all instances of this service, or only those that -service-id names", "NAME"),
    Flag("serial", "one certificate, by its serial number", "NUMBER"),
)

commands = Commands()


def _subject(args: Args, command: str) -> dict[str, str]:
    """Return the identity that the flags select. With -service-id, -service limits it to one service."""
    if args.given("node"):
        if not args.given("service-id") or args.given("service") or args.given("serial"):
            raise UsageError(f"lictor identity {command}: -node needs -service-id ID, without -service or -serial")
        return {"Kind": "node-instance", "Value": args.text("service-id"), "Node": args.text("node")}
    if args.given("service-id") and args.given("service") and not args.given("serial"):
        return {"Kind": "instance", "Value": args.text("service-id"), "Service": args.text("service")}
    given_flags = [flag for flag in _KINDS if args.given(flag)]
    if len(given_flags) != 1:
        raise UsageError(f"lictor identity {command}: give one of -service-id ID, -service NAME, -serial NUMBER")
    return {"Kind": _KINDS[given_flags[0]], "Value": args.text(given_flags[0])}


def _name(subject: dict[str, str]) -> str:
    if "Node" in subject:
        return f"instance {subject['Value']} on {subject['Node']}"
    return f"{subject['Kind']} {subject['Value']}" + (f" of {subject['Service']}" if subject.get("Service") else "")


@commands.add(
    "identity revoke",
    *_SUBJECT,
    Flag("reason", "reason, shown in the list of revocations", "TEXT"),
    CONFIRM_FLAG,
    *API_FLAGS,
    example="-service-id web-1 -reason 'key copied'",
)
def revoke(args: Args) -> None:
    """Revoke an identity: its calls are rejected and its open connections are closed."""
    subject = _subject(args, "revoke")
    api = Api.of(args)
    headers = api.ca.revoke({**subject, "Reason": args.text("reason")})
    echo(f"Revoked: {_name(subject)}")
    if matched := headers.get(MATCHED_HEADER):
        _print_matches(matched)
    if headers.get(UNREGISTERED_HEADER):
        note(
            f"Note: no {subject['Kind']} is registered as {subject['Value']!r}, so no calls are affected, unless "
            "it is draining. If this was a mistake, run lictor identity restore, then revoke the right one"
        )
    named = ":".join(filter(None, (subject.get("Service"), subject["Value"])))
    confirm(args, api, REVOCATIONS._replace(instances=frozenset([named] if subject["Kind"] == "instance" else ())))


def _print_matches(header: str) -> None:
    matched = json.loads(header)
    more = matched["Count"] - len(matched["Nodes"])
    nodes = ", ".join(matched["Nodes"]) + (f" and {more} more" if more else "")
    note(f"This ID is registered on {nodes}")
    if matched["Count"] > 1:
        note(
            f"Warning: all {matched['Count']} instances are cut off. To cut off only one, repeat this with "
            "-node NODE and without -service, then run lictor identity restore with the original flags"
        )


@commands.add("identity restore", *_SUBJECT, *API_FLAGS, example="-service-id web-1")
def restore(args: Args) -> None:
    """Restore a revoked identity."""
    subject = _subject(args, "restore")
    params = {field.lower(): value for field, value in subject.items()}
    if not Api.of(args).ca.restore(params):
        raise CliError(f"{_name(subject)} is not revoked. See: lictor identity list")
    echo(f"Restored: {_name(subject)}")


@commands.add("identity list", *READ_FLAGS, example="-json")
def list_revocations(args: Args) -> None:
    """List the revoked identities."""
    rows = Api.of(args).ca.revocations().rows()
    if not rows and not args.boolean("json"):
        echo("Nothing is revoked.")
        return
    columns: Columns[Revocation] = {
        "Kind": lambda row: row["Kind"],
        "Value": lambda row: row["Value"],
        "Service": lambda row: or_dash(row["Service"]),
    }
    if any(row.get("Node") for row in rows):
        columns = {
            **columns,
            "Instance": lambda row: or_dash(row.get("ServiceID")),
            "Node": lambda row: or_dash(row.get("Node")),
        }
    columns = {
        **columns,
        "Since": lambda row: or_dash(row["CreatedAt"]),
        "Reason": lambda row: or_dash(row["Reason"]),
    }
    print_rows(args, rows, columns)
