"""``lictor history``: what has changed, when, and by whom."""

import msgspec

from cli.api.client import API_FLAGS, Api
from cli.commands.audit_log import JSON_FLAG, moment
from cli.commands.history.output import local_time, print_change
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.output import Styled, echo, note, one_line
from cli.terminal.progress import Progress
from cli.terminal.rows import print_if_json
from node.api.client.subjects.history import SEARCH_S
from node.backend.protocol.audit_log_rpcs import Actor
from raftstate.model.rows.new_defaults import HISTORY_VALUES
lazy from node.api.client.results import HistoryEntry, HistoryListing

_PREFIX = Flag("prefix", "the objects whose ID starts with this, such as key/app/ or policy/", "TEXT")

commands = Commands()


@commands.add(
    "history",
    _PREFIX,
    Flag("service", "this service's timeline: its configuration, instances, health and canaries", "NAME"),
    Flag("since", "only after this time, or within this duration", "TIME", parse=moment),
    Flag("until", "only before this time, or longer ago than this duration", "TIME", parse=moment),
    Flag("limit", "the most writes to show (default 50)", "N", parse=whole_number),
    Flag("stale", "allow any server to respond, so that it works without a leader", switch=True),
    JSON_FLAG,
    *API_FLAGS,
    arguments="[OBJECT…]",
    example="key/app/limit",
)
def history(args: Args) -> None:
    """Show the newest changes with their diffs, the oldest first.

    An OBJECT is KIND/NAME, such as key/app/limit, intention/web/api, service-router/api or policy/deploy.
    -prefix raft/ shows elections and lost quorums. Each write begins with its ID, which lictor undo takes.
    """
    params = [("object", id) for id in args.positional]
    params += [(name, args.text(name)) for name in ("prefix", "service", "since", "until") if args.given(name)]
    if args.given("limit"):
        params.append(("limit", str(args.number("limit"))))
    with Progress("Searching the history"):
        listing = Api.of(args).history.entries(params).fetch(takes_s=SEARCH_S)
    if print_if_json(args, listing):
        return
    for entry in reversed(listing["Entries"]):
        _print_entry(entry)
    if not listing["Entries"]:
        note("No change matches." + (" For all keys in a folder, use -prefix." if args.positional else ""))
    _print_limits(listing)


def _print_entry(entry: HistoryEntry) -> None:
    actor = msgspec.convert(entry["Actor"], Actor)
    echo(
        Styled(f"{entry.get('ID') or entry['Index']}  {local_time(entry['Time'])} ", "bold"),
        one_line(actor.who_and_where),
    )
    for change in entry["Changes"]:
        print_change(change, change["Action"], "  ")
    if entry["Omitted"]:
        echo(f"  and {entry['Omitted']:,} more")
    if entry.get("HasOthers"):
        echo(Styled("  and other objects, which do not match. To undo only some objects, name them", "yellow"))


def _print_limits(listing: HistoryListing) -> None:
    for gap in listing["Gaps"]:
        start = f"between {local_time(gap['Since'])} and" if gap["Since"] else "before"
        note(f"Gap: changes {start} {local_time(gap['Until'])} may be missing: {gap['Reason']}")
    if listing["More"]:
        note("Note: older changes match too: use -limit or -until")
    if listing["Restricted"]:
        note("Note: this shows only what the token may read")
    if not listing["KeepsValues"]:
        note(f"Note: {HISTORY_VALUES.former_behavior}. To change that, {HISTORY_VALUES.remedy}")


@commands.add(
    "history purge",
    _PREFIX,
    Flag("all", "all objects", switch=True),
    JSON_FLAG,
    *API_FLAGS,
    arguments="[OBJECT…]",
    example="key/app/password",
)
def purge(args: Args) -> None:
    """Remove old values from every server, so that they can be neither shown nor restored.

    The history still shows when the objects changed, and by whom.
    """
    if bool(args.positional) + bool(args.text("prefix")) + args.boolean("all") != 1:
        raise UsageError("lictor history purge: give either objects, such as key/app/password, or -prefix, or -all")
    selector = [("object", id) for id in args.positional]
    if args.text("prefix"):
        selector.append(("prefix", args.text("prefix")))
    api = Api.of(args)
    with Progress("Purging"):
        result = api.history.purge(selector or [("all", "")])
        for name, value in selector:
            if not api.history.entries({name: value, "limit": "1"}).fetch(takes_s=SEARCH_S)["Entries"]:
                note(f"Warning: no change that this token may read matches the {name} {one_line(value)}")
    if print_if_json(args, result):
        return
    echo(f"Old values purged on: {', '.join(result['Servers']) or 'no server yet'}")
    for name in result["Pending"]:
        note(f"Warning: {name} has not confirmed. It purges them as soon as it catches up")
