"""The codes for canary rollouts."""

from node.observability.diagnosis.findings import NOTE, WARNING, Code

CANARY_RUNNING = Code(
    "canary-running",
    "canary",
    NOTE,
    "the canary {version} of {service} gets {weight}% of its calls",
    "to follow it: lictor canary status {service!q} -watch",
)
CANARY_PAUSED = Code(
    "canary-paused",
    "canary",
    WARNING,
    "the canary {version} of {service} is paused: {reason}",
    "resume, promote or abort it; see: lictor canary status {service!q}",
)
CANARY_ROLLED_BACK = Code(
    "canary-rolled-back",
    "canary",
    NOTE,
    "the canary {version} of {service} was rolled back: {reason}",
    "start a rollout of a fixed version; or remove its instances, and run: lictor canary reset {service!q}",
)
CANARY_LATER_VERSION = Code(
    "canary-later-version",
    "canary",
    WARNING,
    "{version} of {service} gets no calls, because the last rollout sends them all to another version",
    "start a rollout of it; or, to send calls to all versions, run: lictor canary reset {service!q}",
)
