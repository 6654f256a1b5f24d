"""Quotes what a node that is down has last said about itself, in place of a guess."""

from typing import Any

from node.backend.protocol.down_rpcs import DownReport
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.rules import duration, one_line


def quote(report: DownReport) -> str:
    """Return a report as a sentence that follows another."""
    age = duration(report.age_seconds)
    if report.error:
        return one_line(f". The agent on {report.node} exited {age} ago: {report.error.rstrip('.')}")
    return one_line(
        f". {report.node} reported {age} ago that its Raft data is damaged ({report.damage}), and that it waits "
        f"until {report.waits_until}"
    )


def case_of(report: DownReport) -> Case:
    """Return the remedy for a report."""
    return Case.DAMAGED if report.damage else Case.EXITED


def as_reported(evidence: Evidence, node: str, otherwise: Case) -> dict[str, Any]:
    """Return the arguments for a finding about a node that is down. ``otherwise``: its case without a report."""
    if (report := evidence.down_reports.get(node)) is None:
        case = Case.OLD_RELEASE if node in evidence.rejected_nodes else otherwise
        return {"node": node, "case": case, "said": ""}
    return {"node": node, "case": case_of(report), "said": quote(report)}
