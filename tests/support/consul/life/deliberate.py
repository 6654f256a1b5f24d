"""The deliberate differences in an agent's life. `tests.support.consul.life.comparison` applies each row."""

from typing import NamedTuple


class Row(NamedTuple):
    text: str
    reason: str


NEW_CHECK = Row(
    "A TTL check that was removed, or that moves to another service, has its initial status until its next report. "
    "Consul can reuse the last report for that ID.",
    "That report was about another instance.",
)
REPORT_SURVIVES = Row(
    "A TTL check in a configuration file keeps its last report through a restart. Consul can make it critical.",
    "A restart of the agent takes no service out.",
)
SIDECAR_GOES = Row(
    "Deregistering a service always deregisters its sidecar. Consul can leave the sidecar after a reload or restart.",
    "The sidecar has nothing to serve.",
)
SAVED_LATER = Row(
    "On a full disk, maintenance mode and TTL reports get 200, survive a reload, and are saved later. Consul forgets "
    "them, and can respond to a report with 500.",
    "They decide which instances get calls.",
)
FAILED_REGISTRATION = Row(
    "A registration that fails on a full disk changes nothing. Consul can remove the earlier registration, or apply "
    "the new one.",
    "A running instance stays listed.",
)
UNSAVED_REMOVAL = Row(
    "On a full disk, deregistering a check of a service's definition takes effect, but gets 500.",
    "The check is stored in its service's file, which cannot be replaced yet.",
)
DISK_WARNING = Row(
    "A node with little disk space has a check `_node_warning:disk`.",
    "It names the cause before writes fail.",
)
DELIBERATE = (
    NEW_CHECK,
    REPORT_SURVIVES,
    SIDECAR_GOES,
    SAVED_LATER,
    FAILED_REGISTRATION,
    UNSAVED_REMOVAL,
    DISK_WARNING,
)
