"""``lictor audit-log``: who changed what, and whether that record is intact."""

import json
import re
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from difflib import SequenceMatcher
from typing import Any

import msgspec

from cli.api.client import API_FLAGS, Api
from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag, duration, whole_number
from cli.terminal.output import Styled, echo, note, one_line, print_table
from cli.terminal.rows import print_if_json
from node.backend.protocol import audit_log_rpcs as rpcs
from node.backend.protocol.audit_log_rpcs import Change, Listing, Record, ServerStatus, Verification
from raftstate.clock import utc_now

CHANGES_SHOWN = 10
HOURS = {"d": 24, "w": 7 * 24}
JSON_FLAG = Flag("json", "print JSON", switch=True)


commands = Commands()


def _age(text: str) -> timedelta:
    """Parse a duration that may also have days and weeks, such as ``1d12h``. Raises ValueError."""
    in_hours = re.sub(r"(\d+(?:\.\d+)?)([dw])", lambda part: f"{float(part[1]) * HOURS[part[2]]:f}h", text)
    return timedelta(seconds=duration(in_hours))


def moment(text: str) -> str:
    """Parse a time, or a duration before now, and return it in RFC 3339 format. Raises ValueError."""
    try:
        return datetime.fromisoformat(text).astimezone().isoformat()
    except ValueError, OverflowError:
        pass
    try:
        return (utc_now() - _age(text)).isoformat()
    except ValueError, OverflowError:
        raise ValueError("a duration such as 2h or 7d, or a time such as 2026-01-31T09:00") from None


def _require_enabled(servers: Sequence[ServerStatus]) -> None:
    if not any(server.enabled or server.unreachable for server in servers):
        raise CliError(
            "the audit log is off. On each server, set enabled = true under [audit_log] in cluster.toml, or "
            "audit.enabled in a Consul configuration, and restart it"
        )


@commands.add(
    "audit-log list",
    Flag("object", "only this object, such as intention/web/api or key/app/limit; may be repeated", "ID", many=True),
    Flag("prefix", "only the objects whose ID starts with this, such as policy/", "TEXT"),
    Flag("actor", "only this accessor ID, token description, auth method, claim, node, address or origin", "TEXT"),
    Flag("type", f"only one of {', '.join(rpcs.TYPES)}", "TYPE"),
    Flag("outcome", f"only one of {', '.join(rpcs.OUTCOMES)}", "OUTCOME"),
    Flag("since", "only after this time, or within this duration", "TIME", parse=moment),
    Flag("until", "only before this time, or longer ago than this duration", "TIME", parse=moment),
    Flag("limit", "the most records to show (default 50)", "N", parse=whole_number),
    JSON_FLAG,
    *API_FLAGS,
    example="-object intention/web/api -since 7d",
)
def list_records(args: Args) -> None:
    """List the newest records of all servers, the oldest first."""
    names = ("prefix", "actor", "type", "outcome", "since", "until")
    params = [(name, args.text(name)) for name in names if args.given(name)]
    params += [("limit", str(args.number("limit") if args.given("limit") else 50))]
    params += [("object", id) for id in args.texts("object")]
    result = Api.of(args).operator.audit_log(params).fetch(takes_s=rpcs.LIST_TIMEOUT_S)
    listing = msgspec.convert(result, Listing)
    _require_enabled(listing.servers)
    if not print_if_json(args, result["Records"][::-1]):
        _name_links(args, [change for record in listing.records for change in record.changes])
        rows = [row for record in reversed(listing.records) for row in _rows(record)]
        print_table(("Time", "Actor", "From", "Action", "Object", "Details"), rows, empty="No record matches.")
    for server in listing.servers:
        if server.unreachable:
            note(f"Warning: the records that only {server.server} has are missing: {server.unreachable}")
        elif server.error:
            note(f"Warning: {server.server} cannot write its audit log: {server.error}")
    if listing.more:
        note("Note: older records may match too: use -limit or -until")


def _name_links(args: Args, changes: list[Change]) -> None:
    """Replace the IDs of the policies and roles that still exist with their names."""
    changes = [change for change in changes if change.object.startswith(("token/", "role/"))]
    for field in ("Policies", "Roles"):
        all_sides = (side for change in changes for side in (change.before, change.after))
        sides = [side for side in all_sides if side and field in side]
        if sides:
            acl = Api.of(args).acl
            objects = acl.policies if field == "Policies" else acl.roles
            names = {row["ID"]: row["Name"] for row in objects.all().fetch()}
            for side in sides:
                side[field] = [names.get(id, id) for id in side[field]]


def _rows(record: Record) -> Iterator[tuple[object, ...]]:
    actor = record.actor
    time = datetime.fromisoformat(record.time).astimezone().strftime("%Y-%m-%d %H:%M:%S")
    who = actor.who if actor else "-"
    where = actor.where if actor else record.server
    start = (time, who, where or "-")
    for change in record.changes[:CHANGES_SHOWN]:
        yield *start, change.verb, change.object, _difference(change) or "-"
    if record.changes:
        if more := record.omitted + len(record.changes[CHANGES_SHOWN:]):
            yield *start, record.action, f"and {more} more", "-"
        return
    details = [record.reason, *(f"{name}={_value(value)}" for name, value in record.details.items())]
    if record.type == rpcs.GAP:
        details.insert(0, f"{record.first_index} to {record.index} are missing:")
    elif record.omitted:
        details.append(f"({record.omitted} more)")
    action = record.action or record.type
    if record.outcome not in ("", rpcs.OK):
        action = Styled(f"{action}: {record.outcome}", "yellow" if record.outcome == rpcs.UNCHANGED else "red")
    for id in record.objects[:CHANGES_SHOWN] or ("(all)" if record.type == rpcs.RESTORE else "-",):
        yield *start, action, id, " ".join(filter(None, details)) or "-"
    if others := record.objects[CHANGES_SHOWN:]:
        yield *start, action, f"and {len(others)} more", "-"


def _difference(change: Change) -> str:
    before = change.before or {}
    after = change.after or {}
    names = sorted({*before, *after} - {"ID", "AccessorID", "SecretHash", "SealedSecret"})
    if change.verb == "updated":
        parts = [part for name in names for part in _changed(name, before.get(name), after.get(name))]
    else:
        parts = [f"{name}={_value((after or before)[name])}" for name in names]
    return ", ".join(filter(None, (change.instance, *parts)))


def _changed(path: str, old: Any, new: Any) -> Iterator[str]:
    """Describe the innermost parts of a value that differ. None stands for an absent value."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name in sorted({*old, *new}):
            if old.get(name) != new.get(name):
                yield from _changed(f"{path}.{name}", old.get(name), new.get(name))
    elif isinstance(old, list) and isinstance(new, list):
        texts = [list(map(_value, items)) for items in (old, new)]
        for _, start, end, new_start, new_end in _edits(*texts):
            if end - start == new_end - new_start:
                for index, item in enumerate(new[new_start:new_end]):
                    yield from _changed(f"{path}[{new_start + index}]", old[start + index], item)
            else:
                yield _replacement(path, texts[0][start:end], texts[1][new_start:new_end])
    elif isinstance(old, str) and isinstance(new, str) and "\n" in old + new:
        lines = old.split("\n"), new.split("\n")
        for _, start, end, new_start, new_end in _edits(*lines):
            yield _replacement(path, lines[0][start:end], lines[1][new_start:new_end])
    else:
        yield f"{path}: {_value('-' if old is None else old)} -> {_value('-' if new is None else new)}"


def _edits(old: list[str], new: list[str]) -> Iterator[tuple[str, int, int, int, int]]:
    return (edit for edit in SequenceMatcher(None, old, new).get_opcodes() if edit[0] != "equal")


def _replacement(path: str, old: list[str], new: list[str]) -> str:
    removed = " ".join(old)
    added = " ".join(new)
    if old and new:
        return f"{path}: {removed} -> {added}"
    if new:
        return f"{path}: added {added}"
    return f"{path}: removed {removed}"


def _value(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, separators=(",", ":"), ensure_ascii=False)


@commands.add("audit-log verify", JSON_FLAG, *API_FLAGS, example="-json")
def verify(args: Args) -> int:
    """Check each server's hash chain, and compare the servers' writes.

    The exit code is 1 if a record was edited, removed or truncated, or if a server could not be checked.
    """
    result = Api.of(args).operator.audit_log_verification().fetch(takes_s=rpcs.VERIFY_TIMEOUT_S)
    report = msgspec.convert(result, Verification)
    _require_enabled([scan.status for scan in report.servers])
    if print_if_json(args, result):
        return int(not report.verified)
    rows: list[tuple[object, ...]] = []
    for scan in report.servers:
        if scan.status.enabled:
            rows.append((scan.status.server, f"{scan.first_index} to {scan.last_index}", scan.writes, scan.events))
        else:
            rows.append((scan.status.server, "unknown" if scan.status.unreachable else "off", "-", "-"))
    print_table(("Server", "Indexes", "Writes", "Events"), rows)
    for scan in report.servers:
        for what, gaps in (("writes at indexes", scan.gaps), ("events", scan.event_gaps)):
            for gap in gaps:
                note(f"Warning: {scan.status.server} lacks the {what} {gap.first_index} to {gap.index}: {gap.reason}")
        if scan.status.error:
            note(f"Warning: {scan.status.server} cannot write its audit log: {scan.status.error}")
    for problem in report.problems:
        echo(Styled(one_line(problem), "red"))
    if report.verified:
        is_compared = sum(scan.status.enabled for scan in report.servers) > 1
        agreement = "the servers agree" if is_compared else "there is no second server to compare it with"
        echo(Styled(f"The audit log is intact, and {agreement}.", "green"))
    return int(not report.verified)
