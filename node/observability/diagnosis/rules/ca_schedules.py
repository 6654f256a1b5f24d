"""Announces the automatic rotations of the CAs, and warns where one does not happen."""

from collections.abc import Iterator

from node.backend.protocol.ca_rpcs import MESH, NODE, CaSchedule
from node.observability.diagnosis.catalog import ca_schedules as codes
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import NOTE, STOPPED, WARNING, Finding
from node.observability.diagnosis.rules import rule
from raftstate.model.rows.certificates import RENEWING
from raftstate.model.values.times import expiry_date

ANNOUNCEMENT_S = 180 * 86400.0
WARNING_S = 365 * 86400.0
"""An overdue rotation is only a note until the CA has this much time left."""
_EXPIRES = {MESH: codes.ROOT_EXPIRES, NODE: codes.NODE_CA_EXPIRES}
_ROTATE = {MESH: "lictor ca rotate", NODE: "lictor tls ca rotate"}
_SOURCE = {MESH: "the active root from /v1/connect/ca/roots", NODE: "a node's current tls/ca.pem"}


@rule
def rotations(evidence: Evidence) -> Iterator[Finding]:
    """The next rotation of each CA, and the end of the CA that the last one has replaced."""
    for ca in evidence.ca_schedules:
        name = ca["Name"]
        now = ca["Now"]
        if ca["RotatesAt"] <= now:
            yield _overdue(ca)
        elif ca["RotatesAt"] < now + ANNOUNCEMENT_S and not ca["Obstacle"]:
            yield codes.CA_ROTATION_AHEAD(
                name=name, date=expiry_date(ca["RotatesAt"]), until=expiry_date(ca["Expires"])
            )
        if now < ca["PreviousExpires"]:
            yield codes.OLD_CA_EXPIRES(name=name, date=expiry_date(ca["PreviousExpires"]), source=_SOURCE[name])


def _overdue(ca: CaSchedule) -> Finding:
    left_s = ca["Expires"] - ca["Now"]
    severity = NOTE if left_s > WARNING_S else WARNING
    return _EXPIRES[ca["Name"]](
        severity if left_s > 0 else STOPPED,
        expires="expires" if left_s > 0 else "expired",
        date=expiry_date(ca["Expires"]),
        reason=ca["Obstacle"] or "the leader has not succeeded yet",
        fix=ca["Remedy"] or f"if this lasts for a minute, see the leader's log, or run: {_ROTATE[ca['Name']]}",
    )


@rule
def leaked_roots(evidence: Evidence) -> Iterator[Finding]:
    """A replacement of leaked roots that has not finished."""
    waits_for = "; ".join(evidence.leak_waits_for)
    if evidence.leak_step == RENEWING:
        yield codes.LEAKED_ROOT_TRUSTED(waits_for=waits_for or "the proxies' new certificates")
    elif evidence.leak_step:
        yield codes.LEAKED_ROOT_NOT_DROPPED(waits_for=waits_for or "proxies that have not confirmed")


@rule
def leaked_node_ca(evidence: Evidence) -> Iterator[Finding]:
    """A replacement of a leaked node CA that has not finished."""
    if (names := evidence.node_ca_leak_waits_for) is not None:
        yield codes.LEAKED_NODE_CA_TRUSTED(waits_for=list(names) or "the nodes to confirm its current step")


@rule
def clocks_in_the_past(evidence: Evidence) -> Iterator[Finding]:
    """Clocks that agree with each other, but predate a CA, as after a boot without a clock battery."""
    if ca := next((ca for ca in evidence.ca_schedules if ca["Now"] < ca["Starts"]), None):
        name = ca["Name"]
        yield codes.CLOCK_BEFORE_CA(
            name=name, now=expiry_date(ca["Now"]), date=expiry_date(ca["Starts"]), fix=_ROTATE[name]
        )
