"""The codes for Lictor's own processes, and their systemd units."""

from __future__ import annotations

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog.configuration import GATEWAY_NOT_RUNNING
from node.observability.diagnosis.catalog.instances import GATEWAY_DOWN, SIDECAR_DOWN
from node.observability.diagnosis.findings import DEGRADED, WARNING, Code, Relation

PROXY_DOWN = [SIDECAR_DOWN, GATEWAY_DOWN, GATEWAY_NOT_RUNNING]
"""These quote the finding about their process, which is then not listed again."""
_QUOTED = Relation(
    "if it quotes this finding",
    lambda subject: [subject.node],
    lambda cause: [cause.subject.node],
    lambda cause, symptom: cause.args.get("output") == symptom.text,
)
_LOG = "journalctl -u {unit!q}"
_UNMASK = "on {node}: systemctl unmask {unit!q} && systemctl enable --now {unit!q}"

# fmt: off
START_FAILED = Code(
    "start-failed", "process", DEGRADED, "{process} on {node} fails to start{state}: {error}",
    "on {node}: fix that error, then run: systemctl restart {unit!q}; for its log: " + _LOG,
    {Case.NO_UNIT: "on {node}: fix that error, then start it again", Case.MASKED: _UNMASK},
    explained_by=[(_QUOTED, PROXY_DOWN)],
)
CRASH_LOOP = Code(
    "crash-loop", "process", DEGRADED,
    "{process} on {node} has crashed {count} times in the last {window}{state}; the last time: {error}",
    "on {node}: look for the cause in " + _LOG + ", and for a lack of memory in journalctl -k. Once it is fixed, "
    "this resets the count: systemctl restart {unit!q}",
    {
        Case.NO_UNIT: "on {node}: look for the cause in its log, and for a lack of memory in dmesg. A clean restart "
        "resets the count",
    },
    explained_by=[(_QUOTED, PROXY_DOWN)],
)
PROCESS_STOPPED = Code(
    "process-stopped", "process", WARNING, "{process} on {node} is not running{state}: {error}",
    "on {node}: systemctl enable --now {unit!q}; if it is no longer needed, disable it",
    {Case.NO_UNIT: "on {node}: start it again", Case.MASKED: _UNMASK},
    explained_by=[(_QUOTED, PROXY_DOWN)],
)
NEXT_START_FAILS = Code(
    "next-start-fails", "process", WARNING, "{process} on {node} is running, but may not start again: {error}",
    "on {node}: undo or correct that change before the next restart, reboot or upgrade. The package's units need "
    "their keys, tokens and state to belong to the user lictor",
)
UNIT_DISABLED = Code(
    "unit-disabled", "process", WARNING,
    "{process} on {node} is running, but {unit} is {disabled}, so it may not start at the next boot",
    "on {node}: systemctl enable {unit!q}", {Case.MASKED: _UNMASK},
)
SOCKET_MISSING = Code(
    "host-socket-missing", "process", WARNING,
    "{path} on {node} has been deleted, so root's commands there may be denied",
    "on {node}: systemctl restart {unit!q}", {Case.NO_UNIT: "on {node}: restart the agent"},
)
AGENT_UNRESPONSIVE = Code(
    "agent-unresponsive", "process", WARNING,
    "the agent on {node} is running, but does not respond: it is starting, frozen or waiting for the servers, or "
    "has another API address",
    "read its log (journalctl -u lictor-agent), and restart it if it is frozen",
)
