"""``lictor session``: sessions hold locks, and end when their node or a check fails or their TTL expires."""

from typing import Any

from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo
from cli.terminal.rows import Columns, or_dash, print_if_json, print_rows
lazy from node.api.client.results import SessionRow

_ID = "9fa8c1b6-4c24-1a4f-bd1f-4a9f1d8a2f07"

commands = Commands()


def _seconds(nanoseconds: int) -> str:
    return f"{nanoseconds / 1e9:g}s"


@commands.add("session list", Flag("node", "only sessions of this node", "NODE"), *READ_FLAGS, example="-node web-17")
def list_all(args: Args) -> None:
    """List sessions."""
    node = args.text("node")
    sessions = Api.of(args).sessions
    rows = (sessions.of_node(node) if node else sessions.all()).rows()
    columns: Columns[SessionRow] = {
        "ID": lambda row: row["ID"],
        "Name": lambda row: or_dash(row["Name"]),
        "Node": lambda row: row["Node"],
        "TTL": lambda row: or_dash(row["TTL"]),
        "Behavior": lambda row: or_dash(row["Behavior"]),
        "Lock delay": lambda row: _seconds(row["LockDelay"]),
    }
    print_rows(args, rows, columns, empty="There are no sessions.")


def _require_session(api: Api, session_id: str) -> SessionRow:
    rows = api.sessions.by_id(session_id).fetch()
    if not rows:
        raise CliError(
            f"no session {session_id!r}: it has expired, was destroyed or never existed. See: lictor session list"
        )
    return rows[0]


@commands.add("session info", *READ_FLAGS, arguments="ID", example=_ID)
def info(args: Args) -> None:
    """Show one session."""
    session = _require_session(Api.of(args), args.positional[0])
    if print_if_json(args, session):
        return
    checks = [*(session["NodeChecks"] or ()), *(item["ID"] for item in session["ServiceChecks"] or ())]
    for name, value in (
        ("ID", session["ID"]), ("Name", session["Name"]), ("Node", session["Node"]), ("TTL", session["TTL"]),
        ("Behavior", session["Behavior"]), ("LockDelay", _seconds(session["LockDelay"])),
        ("Checks", ", ".join(checks)), ("CreateIndex", session["CreateIndex"]),
        ("ModifyIndex", session["ModifyIndex"]),
    ):  # fmt: skip
        echo(f"{name:<12} {value or '-'}")


@commands.add(
    "session create",
    Flag("name", "session name"),
    Flag("ttl", "invalidate the session unless it is renewed within this time, 10s to 24h", "TIME"),
    Flag("behavior", "what happens to its keys when it ends: release (default) or delete"),
    Flag("lock-delay", "how long its locks cannot be acquired after it is invalidated (default 15s)", "TIME"),
    Flag("node", "node whose failure invalidates the session (default: the agent's)", "NODE"),
    Flag(
        "check",
        "node check whose failure invalidates the session (default serfHealth); empty for none",
        "ID",
        many=True,
    ),
    *API_FLAGS,
    example="-name backup -ttl 30s",
)
def create(args: Args) -> None:
    """Create a session and print its id."""
    body: dict[str, Any] = {}
    for flag, field in (("name", "Name"), ("node", "Node"), ("behavior", "Behavior"), ("ttl", "TTL")):
        if args.given(flag):
            body[field] = args.text(flag)
    if args.given("lock-delay"):
        body["LockDelay"] = args.text("lock-delay")
    if args.given("check"):
        body["NodeChecks"] = [check for check in args.texts("check") if check]
    echo(Api.of(args).sessions.create(body)["ID"])


@commands.add("session renew", *API_FLAGS, arguments="ID", example=_ID)
def renew(args: Args) -> None:
    """Renew a session's TTL."""
    if not Api.of(args).sessions.renew(args.positional[0]):
        raise CliError(
            f"no session {args.positional[0]!r}: it has ended, and its locks are free. See: lictor session create"
        )
    echo(f"Session renewed: {args.positional[0]}")


@commands.add("session destroy", *API_FLAGS, arguments="ID", example=_ID)
def destroy(args: Args) -> None:
    """Destroy a session and release its locks."""
    api = Api.of(args)
    _require_session(api, args.positional[0])
    api.sessions.destroy(args.positional[0])
    echo(f"Session destroyed: {args.positional[0]}")
