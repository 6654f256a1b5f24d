"""The intended changes since the last release. Each text is quoted from the changelog. Empty this after a release."""

from __future__ import annotations

from dnslib import RCODE

from tests.support.consul.differential.reference import Answer, Ask, Call, Deliberate, Reference
from tests.support.consul.differential.rules.dns import has_udp_tag
from tests.support.consul.differential.steps import Json

OPT_INS: tuple[str, ...] = ("replace-separate-checks", "read-only-reads-acls")
"""These are turned off, as in an upgraded cluster. So they may cause no difference."""


def _own_checks(call: Call, ask: Ask, release: Reference) -> Answer:
    def is_visible(row: Json) -> bool:
        if row["ServiceName"]:
            return release.may_read("service", row["ServiceName"])
        return release.may_read("node", row["Node"])

    answer = ask(call)
    if not (call.is_limited and answer.is_ok):
        return answer
    visible = {id: row for id, row in ask(call.as_root).body.items() if is_visible(row)}
    return Answer(200, visible, not all(map(is_visible, release.read("agent/checks").values())))


def _no_fallback(call: Call, ask: Ask, release: Reference) -> Answer:
    answer = ask(call)
    service = call.path.partition(".")[0][1:]
    is_down = ask(call._replace(path=f"udp.{service}.service.consul")).status == RCODE.NXDOMAIN
    return Answer(RCODE.NXDOMAIN, []) if is_down and has_udp_tag(call, release) else answer


def _only_listed_services_count(call: Call, ask: Ask, release: Reference) -> Answer:
    answer = ask(call)
    if not answer.is_filtered:
        return answer
    names = [row["Service"] for row in release.read("agent/services").values()]
    return answer._replace(is_filtered=not all(release.may_read("service", name) for name in names))


INTENDED = (
    Deliberate(
        "`agent/checks` lists a service's checks with `service:read` alone.",
        "They needed `node:read` too.",
        "GET agent/checks",
        _own_checks,
    ),
    Deliberate(
        "`_NAME._udp` in DNS no longer returns other instances when those tagged `udp` fail.",
        "Those may have another port.",
        r"DNS .*\._udp\.",
        _no_fallback,
    ),
    Deliberate(
        "On a server, `agent/services` is marked as filtered only if ACLs hide one of its rows.",
        "The service `consul` counted, although it is never listed.",
        "GET agent/services",
        _only_listed_services_count,
    ),
)
