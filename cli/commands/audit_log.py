"""``lictor audit-log``: who changed what, and whether that record is intact."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any

import msgspec

from cli.client import API_FLAGS, Api
from cli.commands.rows import print_if_json
from cli.errors import CliError, Rejected
from cli.flags import Args, Commands, Flag, duration, whole_number
from cli.output import Styled, echo, note, one_line, print_table
from node.protocol import audit_log_rpcs as rpcs
from node.protocol.audit_log_rpcs import Change, Listing, Record, ServerStatus, Verification
from raftstate.clock import utc_now
from raftstate.model.reason_codes import NOT_FOUND, UNSUPPORTED

PATH = "/v1/operator/audit-log"
DETAIL_CHARS_MAX, CHANGES_SHOWN = 100, 10
JSON_FLAG = Flag("json", "print JSON", switch=True)

commands = Commands()


def moment(text: str) -> str:
    """Parse a time, or a duration before now, and return it in RFC 3339 format. Raises ValueError."""
    try:
        return datetime.fromisoformat(text).astimezone().isoformat()
    except (ValueError, OverflowError):
        pass
    try:
        return (utc_now() - timedelta(seconds=duration(text))).isoformat()
    except (ValueError, OverflowError):
        raise ValueError("expected a duration such as 2h, or a time such as 2026-01-31T09:00") from None


def _get(args: Args, path: str, params: Sequence[tuple[str, str]], wait_s: float) -> Any:
    try:
        return Api.of(args).get(path, params, blocking_wait_s=wait_s).json()
    except Rejected as error:
        if error.reason in (NOT_FOUND, UNSUPPORTED):  # 0.4.0 or older
            raise CliError("this agent or its server has no audit log yet: upgrade it first") from None
        raise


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
    Flag("actor", "only this accessor ID, token description, node, address or origin", "TEXT"),
    Flag("type", f"only one of {', '.join(rpcs.TYPES)}", "TYPE"),
    Flag("outcome", f"only one of {', '.join(rpcs.OUTCOMES)}", "OUTCOME"),
    Flag("since", "only after this time, or within this duration", "TIME", parse=moment),
    Flag("until", "only before this time, or longer ago than this duration", "TIME", parse=moment),
    Flag("limit", "the most records to show (default 50)", "N", parse=whole_number),
    JSON_FLAG,
    *API_FLAGS,
    example="-object intention/web/api -since 24h",
)
def list_records(args: Args) -> None:
    """List the newest records of all servers, the oldest first."""
    names = ("prefix", "actor", "type", "outcome", "since", "until")
    params = [(name, args.text(name)) for name in names if args.given(name)]
    params += [("limit", str(args.number("limit") if args.given("limit") else 50))]
    result = _get(args, PATH, [*params, *(("object", id) for id in args.texts("object"))], rpcs.LIST_TIMEOUT_S)
    listing = msgspec.convert(result, Listing)
    _require_enabled(listing.servers)
    if not print_if_json(args, result["Records"][::-1]):
        rows = [row for record in reversed(listing.records) for row in _rows(record)]
        print_table(("Time", "Actor", "From", "Action", "Object", "Details"), rows, empty="No record matches.")
    for server in listing.servers:
        if server.unreachable:
            note(f"Warning: the records that only {server.server} has are missing: {server.unreachable}")
        elif server.error:
            note(f"Warning: {server.server} cannot write its audit log: {server.error}")
    if listing.more:
        note("Note: older records may match too: use -limit or -until")


def _rows(record: Record) -> Iterator[tuple[object, ...]]:
    actor = record.actor
    time = datetime.fromisoformat(record.time).astimezone().strftime("%Y-%m-%d %H:%M:%S")
    start = time, actor.who if actor else "-", (actor.where if actor else record.server) or "-"
    for change in record.changes[:CHANGES_SHOWN]:
        yield *start, change.verb, change.object, _shortened(_difference(change))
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
    yield *start, action, record.object or "-", _shortened(" ".join(filter(None, details)))


def _difference(change: Change) -> str:
    before, after = change.before or {}, change.after or {}
    names = sorted({*before, *after} - {"ID", "AccessorID", "SecretHash", "SealedSecret"})
    if change.verb == "updated":
        parts = [f"{name}: {_value(before.get(name, '-'))} -> {_value(after.get(name, '-'))}" for name in names]
    else:
        parts = [f"{name}={_value((after or before)[name])}" for name in names]
    return ", ".join(filter(None, (change.instance, *parts)))


def _value(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def _shortened(text: str) -> str:
    return (text if len(text) <= DETAIL_CHARS_MAX else text[: DETAIL_CHARS_MAX - 3] + "...") or "-"


@commands.add("audit-log verify", JSON_FLAG, *API_FLAGS, example="-json")
def verify(args: Args) -> int:
    """Check each server's hash chain, and compare the servers' writes.

    The exit code is 1 if a record was edited, removed or truncated, or if a server could not be checked.
    """
    result = _get(args, f"{PATH}/verify", (), rpcs.VERIFY_TIMEOUT_S)
    report = msgspec.convert(result, Verification)
    _require_enabled([scan.status for scan in report.servers])
    if print_if_json(args, result):
        return int(not report.verified)
    rows = (
        (scan.status.server, f"{scan.first_index} to {scan.last_index}", scan.writes, scan.events)
        if scan.status.enabled
        else (scan.status.server, "unknown" if scan.status.unreachable else "off", "-", "-")
        for scan in report.servers
    )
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
