"""The codes for overloaded servers."""

from node.observability.diagnosis.findings import WARNING, Code

_CALLERS = "list the costliest callers: lictor operator callers"

FREQUENT_ELECTIONS = Code(
    "frequent-elections",
    "overload",
    WARNING,
    "the leader has changed {count} times in the last {duration}, and writes wait during each election. {suspect}",
    "check the servers' CPU, disks and network, and " + _CALLERS,
)
SERVER_STALLS = Code(
    "server-stalls",
    "overload",
    WARNING,
    "server {node} has stalled {count} times in the last {duration}, for {total} in total. {suspect}",
    "check whether {node} lacks CPU or memory, and " + _CALLERS,
)
CALLER_THROTTLED = Code(
    "caller-throttled",
    "overload",
    WARNING,
    "{node} has throttled {caller} in the last {duration}: {effect}",
    "make that client send fewer or smaller requests (docs/tasks/troubleshooting.md#find-a-costly-caller), "
    "and " + _CALLERS,
)
