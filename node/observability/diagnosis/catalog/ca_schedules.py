"""The codes for the expiry and the automatic rotation of the two CAs."""

from node.observability.diagnosis.findings import DEGRADED, NOTE, WARNING, Code

ROOT_EXPIRES = Code(
    "root-expires",
    "certificate",
    WARNING,
    "the mesh CA's root certificate {expires} on {date}, and is not rotated automatically, because {reason}",
    "{fix}",
)
NODE_CA_EXPIRES = Code(
    "node-ca-expires",
    "certificate",
    WARNING,
    "the node CA {expires} on {date}, and is not rotated automatically, because {reason}",
    "{fix}",
)
CA_ROTATION_AHEAD = Code(
    "ca-rotation-ahead",
    "certificate",
    NOTE,
    "the {name} CA will be rotated automatically on {date}. The current one stays trusted until {until}",
)
OLD_CA_EXPIRES = Code(
    "old-ca-expires",
    "certificate",
    NOTE,
    "the {name} CA was rotated automatically, and the old one expires on {date}. Clients with a copy of it need "
    "{source} a week before that",
)
CLOCK_BEFORE_CA = Code(
    "clock-before-ca",
    "warning",
    WARNING,
    "the servers' clocks read {now}, but the {name} CA is not valid until {date}",
    "set the clocks, preferably with NTP. If they are right, the CA is from a wrong clock: {fix}",
)
LEAKED_ROOT_TRUSTED = Code(
    "leaked-root-trusted",
    "certificate",
    DEGRADED,
    "a leaked root of the mesh CA is still trusted, because the leader waits for {waits_for}",
    "this takes seconds. If it lasts, repair or expel those hosts. To retire the root anyway, which makes their "
    "calls fail: lictor ca rotate -leaked -force",
)
LEAKED_ROOT_NOT_DROPPED = Code(
    "leaked-root-not-dropped",
    "certificate",
    DEGRADED,
    "a leaked root of the mesh CA is retired, but may still be trusted by {waits_for}",
    "this takes seconds. If it lasts, repair those agents and proxies, or stop the proxies and expel their hosts",
)
LEAKED_NODE_CA_TRUSTED = Code(
    "leaked-node-ca-trusted",
    "certificate",
    DEGRADED,
    "a leaked node CA may still be trusted, because its replacement waits for {waits_for}",
    "this takes about a minute. If it lasts, repair what it waits for, or expel those hosts. To follow it: "
    "lictor tls ca status",
)
