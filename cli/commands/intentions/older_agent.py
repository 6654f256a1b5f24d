"""The rows of ``lictor intentions simulate`` for an agent of release 0.14.0.

That agent passes the fields of entries that it does not judge, and does not say which those are. For such a change,
it does not report missing evidence either.
"""

import time
from collections.abc import Sequence

from cli.api.client import Api
from cli.commands.intentions.prediction import simulation_of
from node.api.client.results import Effect
from node.api.desired_state.plan import Change
from raftstate.model.values.predictions import ALL_CALLS, CALLS_SINCE_HEADER, LOST_CALLS_S, acceptance_id
from raftstate.model.values.times import parse_time

_UNUSED_NAME = "lictor-simulate-evidence"
_JUDGED_EVERYWHERE = {
    "Intentions": [{"SourceName": _UNUSED_NAME, "DestinationName": "*", "Action": "deny"}],
    "ConfigEntries": [{"Kind": "terminating-gateway", "Name": _UNUSED_NAME}],
}
"""The denial makes the agent read the calls to all services, and the gateway makes it ask all datacenters."""


def unjudged_entries(api: Api, changes: Sequence[Change], period_s: float) -> list[Effect]:
    """Return a ``depends`` row for each changed entry. It has no ID while evidence is missing."""
    missing = _missing_evidence(api, period_s)
    return [_row_of(change, missing) for change in changes]


def _missing_evidence(api: Api, period_s: float) -> str:
    """Return why some calls are unknown; empty if none is."""
    if api.mesh.traffic().send().is_filtered:
        return "the token cannot read all services and nodes"
    response = api.mesh.simulate(simulation_of((), period_s) | _JUDGED_EVERYWHERE)
    if unchecked := [row["Reason"] for row in response.json() if row.get("Unchecked")]:
        return unchecked[0]
    known_since = response.headers[CALLS_SINCE_HEADER]
    if known_since != ALL_CALLS and parse_time(known_since) > time.time() - LOST_CALLS_S:
        return f"calls before {known_since} are lost"
    return ""


def _row_of(change: Change, missing: str) -> Effect:
    reason = f"{change.row.kind} {change.row.name} changes, and the agent is too old to judge all fields: upgrade it"
    if missing:
        reason += f". This row cannot be accepted, because {missing}"
    sides = [side and side.public_fields() for side in (change.before, change.after)]
    return {
        "Source": "*", "Destination": "*", "Effect": "depends", "Method": "", "Path": "", "Calls": 0, "LastCall": "",
        "Reason": reason, "Datacenter": "", "Unchecked": False, "Audited": False, "Unrecorded": False,
        "ID": "" if missing else acceptance_id(reason, "*", sides),
    }  # fmt: skip
