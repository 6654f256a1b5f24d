"""The codes for Lictor's own processes, and their systemd units."""

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import ANYWHERE, NODE
from node.observability.diagnosis.catalog.cluster import NODE_DOWN, QUORUM_LOST
from node.observability.diagnosis.catalog.configuration import GATEWAY_NOT_RUNNING
from node.observability.diagnosis.catalog.instances import GATEWAY_DOWN, SIDECAR_DOWN
from node.observability.diagnosis.findings import DEGRADED, STOPPED, WARNING, Code, Relation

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
_REPEAT_SETUP = "start it by repeating {setup}"

# fmt: off
START_FAILED = Code(
    "start-failed", "process", DEGRADED, "{process} on {node} fails to start{state}: {error}",
    "on {node}: fix that error, then run: systemctl restart {unit!q}; for its log: " + _LOG,
    {
        Case.NO_UNIT: "on {node}: fix that error, then start it again",
        Case.SET_UP: "on {node}: fix that error, then " + _REPEAT_SETUP,
        Case.MASKED: _UNMASK,
    },
    explained_by=[(_QUOTED, PROXY_DOWN)],
)
CONFIGURATION_INVALID = Code(
    "configuration-invalid", "process", WARNING,
    "{process} on {node} is not running{state}, and its configuration is invalid: {error}",
    START_FAILED.remedy, START_FAILED.cases,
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
    {Case.NO_UNIT: "on {node}: start it again", Case.SET_UP: "on {node}: " + _REPEAT_SETUP, Case.MASKED: _UNMASK},
    explained_by=[(_QUOTED, PROXY_DOWN)],
)
NEXT_START_FAILS = Code(
    "next-start-fails", "process", WARNING, "{process} on {node} is running, but may not start again: {error}",
    "on {node}: undo or correct that change before the next restart, reboot or upgrade. The package's units need "
    "their keys, tokens and state to belong to the user lictor",
    {
        Case.NO_DATA: "do not stop this server yet, because its memory may have the only copy. First save the state "
        "to another disk: lictor snapshot save FILE; then follow docs/reference/recovery.md#deleted-data",
    },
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
    "the agent on {node} is running, but does not respond, and has recorded no cause: it is starting or overloaded, "
    "or has another API address, or a firewall blocks its port",
    "read its log (journalctl -u lictor-agent), and restart it if it hangs",
)
AGENT_WAITING = Code(
    "agent-waiting", "process", WARNING, "the agent on {node} has not finished its start: {detail}",
    "keep its data directory, and start the other servers. It then continues automatically; see "
    "docs/tasks/operations.md#damaged-data",
)
AGENT_FROZEN = Code(
    "agent-frozen", "process", WARNING, "the agent on {node} is frozen: a signal has stopped its process {detail}",
    "on {node}: kill -CONT {detail!q}",
)
DNS_BLOCKED = Code(
    "dns-port-blocked", "process", WARNING,
    "the agent on {node} listens for DNS, but its own queries do not get through to {detail}",
    "on {node}: allow UDP and TCP to that port in the firewall; to list its rules: nft list ruleset, or iptables -S",
)
NAME_TAKEN = Code(
    "node-name-taken", "process", WARNING, "{detail}",
    "give one of the two hosts another hostname, or another -node, and restart its agent",
)
SETUP_UNFINISHED = Code(
    "setup-unfinished", "process", WARNING,
    "`setup {detail}` has failed or was interrupted on {node}, so the host may lack its tokens, its backups or the "
    "recovery file",
    "on {node}, with the same flags as before: {setup}. It keeps what is already done",
)
AGENT_STUCK = Code(
    "agent-stuck", "process", DEGRADED,
    "the agent on {node} does not follow the cluster, so its DNS and its proxies may use old data: {detail}",
    "if that server is behind, fix it first; otherwise, restart the agent on {node}",
    explained_by=[(ANYWHERE, [QUORUM_LOST]), (NODE, NODE_DOWN)],
)
PROXY_STUCK = Code(
    "proxy-stuck", "process", DEGRADED,
    "the proxy of {detail} on {node} does not follow the cluster: it responds, but applies no new configuration",
    "on {node}: read the log of that proxy, and restart it",
)
SIDECAR_DEREGISTERED = Code(
    "sidecar-deregistered", "process", WARNING,
    "{detail} on {node} was deregistered, but its sidecar is still running, and forwards its application's calls",
    "on {node}: stop that sidecar, or register {detail} again. A deregistration does not deny an instance's calls",
)
PROXY_LOCKED_OUT = Code(
    "proxy-locked-out", "process", STOPPED,
    "the proxy of {detail} on {node} gets no configuration, because the cluster does not accept its ACL token",
    "if the cluster has lost that host's tokens, create a join token, and run on {node}: lictor setup join -rejoin "
    "-token-file FILE; then add its services again. Otherwise, register {detail} with a valid token, and restart its "
    "proxy with that token. See docs/tasks/wrong-servers.md",
)
BACKUPS_MISSING = Code(
    "backups-missing", "process", WARNING, "all backup files in {detail} on {node} are gone",
    "find out what has removed them. To save a backup now, on {node}: systemctl restart lictor-backup; without "
    "systemd, restart its snapshot agent",
)
BACKUP_FAILING = Code(
    "backup-failing", "process", WARNING, "the last backup on {node} has failed: {detail}",
    "on {node}: fix that error; the backup is retried automatically",
)
