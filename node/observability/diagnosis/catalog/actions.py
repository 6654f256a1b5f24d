"""The codes for automatic actions that cannot be taken back."""

from node.observability.diagnosis.findings import NOTE, WARNING, Code

AUTOMATIC_ACTION = Code(
    "automatic-action",
    "warning",
    NOTE,
    "{age} ago, {action}",
    "see: lictor history action/{kind!q}",
)
DATA_WAS_MISSING = Code(
    "data-was-missing",
    "warning",
    WARNING,
    "{node} started without its data. {age} ago, {action}",
    "check that its data disk is mounted. If it is not, stop the agent on {node}, mount the disk, and start the "
    "agent. This warning ends when the disk is back, or after a day",
)
REMOVAL_HELD = Code(
    "node-removal-held",
    "agent",
    WARNING,
    "the leader keeps {nodes} beyond liveness.deregister_after. Several hosts have fallen silent, so the cause may "
    "be the network",
    "check the firewall between these hosts and the servers' RPC port. If the hosts are gone for good: "
    'for node in {nodes!q}; do lictor expel "$node"; done',
)
