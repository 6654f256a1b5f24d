"""The codes for names that mean something other than they seem to."""

from node.observability.diagnosis.findings import WARNING, Code

_CASE = "docs/reference/http-api.md#the-case-of-names"

# fmt: off
SERVICE_TWINS = Code(
    "service-twins", "name", WARNING,
    "the services {names} differ only in case, so each can get the other's calls",
    "register all instances under one spelling, or rename a service; see " + _CASE,
)
OTHER_SPELLING_APPLIES = Code(
    "other-spelling-applies", "name", WARNING,
    "{kind} {name!r} also applies to {service}, whose name differs only in case",
    "if it is meant for {service}, write it under that name; otherwise, have its owner delete it; see " + _CASE,
)
INTENTION_NAMES_INSTANCE = Code(
    "intention-names-instance", "name", WARNING,
    "the intention {name} does not match the instance {id}, because it has stored that ID as a service's name",
    "replace {id} with {service}:{id} in the intention, and in its file",
)
DENIAL_HAS_STAR = Code(
    "denial-has-star", "name", WARNING,
    "a denial in the intention {name} lets requests through: {said}",
    "correct the path in the intention, and in its file",
)
