"""Why calls from one service to another fail: the first thing that stands in the way, in words. Pure.

The facts come from the catalog, the checks, the configuration entries, the intentions and the revocations, and from a
trial call by the caller's sidecar (`proxy.clusters.probe`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from node.mesh.parties import Party, Reason, hindrances, unfitness
from raftstate.model.sidecar import Tried
from raftstate.model.similar import most_similar
from raftstate.model.wire import Wire

NOTHING = "nothing"
CAUSES = {
    NOTHING: 0,
    "not-registered": 10,
    "agent": 11,
    "sidecar": 12,
    "upstream": 13,
    "route": 14,
    "unhealthy": 15,
    "revoked": 16,
    "denied": 17,
    "clock": 18,
    "certificate": 19,
    "port": 20,
    "app": 21,
    "unclear": 22,
    "errors": 23,
    "limited": 24,
    "outside": 25,
    "token": 26,
}
"""The causes in the order in which they are looked for, with the exit status of ``lictor why``."""

CLOCK_REMEDY = "set that host's clock, best by NTP"
ERRORS_MIN = 0.01
"""Share of the calls that must fail to be named."""


class Share(Wire, frozen=True):
    """A share of the calls."""

    percent: float
    where: str
    """The target in words."""
    callees: frozenset[tuple[str, str]] = frozenset()
    """Node and id of the instances that these calls may go to."""


class Verdict(Wire, frozen=True):
    """What the intentions say of the call."""

    allowed: bool = True
    intention: str = ""
    """``web => api``; empty: none matches."""
    by_request: bool = False
    """Whether permissions decide each request."""
    reason: str = ""
    needs_token: bool = False
    """Whether it asks for a token, which sidecars of an older release refuse."""
    audited: bool = False
    """Whether the service is in audit mode, which lets through what the intentions deny."""


class Met(Wire, frozen=True):
    """What the calls met lately that were let through to a service."""

    service: str
    calls: float = 0.0
    errors: float = 0.0
    past: bool = False
    """Whether there are none now, and these are of the last minutes."""
    how: str = ""
    """How the last ones failed that did: ``api-1 answered 500``."""
    limited: str = ""
    """The limit by which requests are refused now, in a sentence."""
    token: str = ""
    """Why the last request was refused, if that was for its token."""


class Facts(Wire, frozen=True):
    """All that is known of the calls from one service to another."""

    source: str
    destination: str
    services: tuple[str, ...] = ()
    """Names in the catalog."""
    callers: tuple[Party, ...] = ()
    is_gateway: bool = False
    """Whether the caller is a gateway, which calls for clients outside of the mesh."""
    has_upstream: bool = True
    """Whether a sidecar of the caller has an upstream that leads to the destination; of a gateway a listener."""
    way_error: str = ""
    """Why configuration entries leave calls without a way."""
    led_to: tuple[str, ...] = ()
    """Services that the calls arrive at, if these are not the destination alone."""
    led_by: str = ""
    """The entry that leads them there."""
    subset: str = ""
    """The subset that calls go to, if it is one."""
    callees: tuple[Party, ...] = ()
    """Instances that calls may go to."""
    is_outside: bool = False
    """Whether these are terminating gateways, which lead to a service outside of the mesh."""
    shares: tuple[Share, ...] = ()
    """How the calls are split; empty if a single instance was asked about."""
    verdict: Verdict = Verdict()
    met: tuple[Met, ...] = ()
    tested: str = ""
    """What the callee's sidecars do to requests on purpose, in words."""
    request: str = ""
    """``GET /x``; empty: a connection."""


def explain(facts: Facts) -> Reason:
    """Return the first thing that stands in the way of the calls, from the caller to the app."""
    return next(_reasons(facts), Reason(NOTHING, _fine(facts)))


def _fine(facts: Facts) -> str:
    tried = sum(one.tried is not None for one in facts.callees)
    proof = (
        f"{tried} of {len(facts.callees)} instances were tried" if tried else "no instance could be tried from here"
    )
    text = f"nothing stands in the way of calls from {facts.source} to {facts.destination}: {proof}"
    if facts.tested:
        text += f". But {facts.tested}"
    if not facts.verdict.audited:
        return text
    return f"{text}. Audit mode is on" + ("" if facts.verdict.allowed else f"; without it: {_denied(facts).text}")


def _reasons(facts: Facts) -> Iterator[Reason]:
    if not facts.callers and facts.is_gateway:
        text = f"the gateway {facts.source} does not run"
        yield Reason("not-registered", text, f"on its host: lictor gateway {facts.source}")
    if not facts.callers:
        yield _unregistered(facts.source, facts.services)
    yield from _none_can_call(facts)
    if facts.way_error:
        yield Reason(
            "route",
            f"the configuration entries leave calls to {facts.destination} without a way: {facts.way_error}",
            f"lictor config chain {facts.destination}",
        )
    if not facts.callees and not facts.led_to and not facts.subset:
        yield _unregistered(facts.destination, facts.services)
    if not facts.has_upstream and facts.is_gateway:
        yield Reason(
            "route",
            f"no route of the gateway {facts.source} leads to {facts.destination}",
            "write an http-route or a tcp-route: docs/tasks/ingress.md",
        )
    if not facts.has_upstream:
        yield Reason(
            "upstream",
            f"the sidecar of {facts.source} has no upstream that leads to {facts.destination}",
            f"start it with -upstreams {facts.destination} in addition to the upstreams that it has (or add it to its"
            " registration), and let the app call the address that `lictor connect env"
            f" -service-id {facts.callers[0].id}` prints",
        )
    if not facts.callees:
        where = f"subset {facts.subset} of {facts.destination}" if facts.subset else " and ".join(facts.led_to)
        yield Reason(
            "route",
            f"calls to {facts.destination} are led to {where}, which has no instance",
            f"lictor config chain {facts.destination}",
        )
    yield from _none_usable(facts, facts.callees)
    if not facts.verdict.allowed and not facts.verdict.audited:
        yield _denied(facts)
    if not facts.verdict.audited:
        yield from _unchecked_tokens(facts)
    yield from _failed_trials(facts, facts.callees)
    yield from _lost_share(facts)
    yield from _errors(facts)
    for met in facts.met:
        if met.limited:
            yield Reason("limited", f"429: {met.limited.rstrip('.')}", limit_remedy(met.limited))
    if facts.led_to:
        yield Reason(
            "route",
            f"calls to {facts.destination} arrive, but at {' and '.join(facts.led_to)}: {facts.led_by} leads them"
            " there",
            f"lictor config chain {facts.destination}",
        )


def _unregistered(service: str, services: Sequence[str]) -> Reason:
    near = most_similar(service, services)
    hint = f"did you mean {near}? Else " if near else ""
    return Reason(
        "not-registered",
        f"{service} is not registered: the catalog has no instance of it",
        f"{hint}on its host: lictor services register -name {service} -port PORT",
    )


def _none_can_call(facts: Facts) -> Iterator[Reason]:
    """The first caller's problem, if all have one."""
    found = [next(hindrances(one, facts.source), None) for one in facts.callers]
    yield from _counted([reason for reason in found if reason is not None] if None not in found else [])


def _lost_share(facts: Facts) -> Iterator[Reason]:
    """The first share of the calls that fails, such as that of a canary."""
    for share in facts.shares if len(facts.shares) > 1 else ():
        callees = [one for one in facts.callees if (one.node, one.id) in share.callees]
        led = f"{share.percent:g} % of the calls to {facts.destination} are led to {share.where}"
        if not callees:
            yield Reason("route", f"{led}, which has no instance", f"lictor config chain {facts.destination}")
        for reason in (*_none_usable(facts, callees), *_failed_trials(facts, callees)):
            yield Reason(reason.cause, f"{led}: {reason.text}", reason.remedy)


def _errors(facts: Facts) -> Iterator[Reason]:
    """The calls that failed lately although they were let through, which trial calls do not show."""
    for met in facts.met:
        if met.token:
            text = f"{met.service} refuses requests of {facts.source}: {met.token.rstrip('.')}"
            yield Reason("token", text, "send a valid token with each request: docs/tasks/jwt.md")
        if met.errors >= ERRORS_MIN * met.calls > 0:
            share = f"{100 * met.errors / met.calls:.0f} %"
            remedy = f"see its log, and the requests that fail: lictor tap {met.service} -status 5xx"
            yield Reason(
                "errors",
                f"{share} of the calls from {facts.source} to {met.service}"
                f" {'ended in errors in the last minutes' if met.past else 'end in errors'}; the last one: {met.how}",
                tests_remedy(met.service) if "on purpose" in met.how else remedy,
            )


def tests_remedy(service: str) -> str:
    """Return how to end what is done to a service's requests on purpose."""
    return f"to end it sooner: lictor config delete -kind request-tests -name {service}"


def limit_remedy(text: str) -> str:
    """Return how to see the entry that a limit's sentence ends with."""
    kind, _, name = text.rstrip(".").rpartition(", by ")[2].partition(" ")
    return f"if the limit is too low, raise it: lictor config read -kind {kind} -name {name.strip(chr(39))}"


def _none_usable(facts: Facts, callees: Sequence[Party]) -> Iterator[Reason]:
    """The first callee's problem, if all have one that keeps callers away."""
    found = []
    for one in callees:
        reason = next(hindrances(one, (facts.led_to or (facts.destination,))[0]), None)
        if reason is None and (reason := unfitness(one, facts.destination)) is not None:
            text = f"{facts.destination} has no healthy instance, so calls go to all: {reason.text}"
            reason = msgspec.structs.replace(reason, text=text)
        if reason is None:
            return
        found.append(reason)
    yield from _counted(found)


def _counted(found: list[Reason]) -> Iterator[Reason]:
    if found:
        first = found[0]
        others = f" (and {len(found) - 1} more with a problem)" if len(found) > 1 else ""
        yield Reason(first.cause, first.text + others, first.remedy)


def _denied(facts: Facts) -> Reason:
    source, verdict = facts.source, facts.verdict
    destination = (facts.led_to or (facts.destination,))[0]
    if not verdict.intention:
        return Reason(
            "denied",
            f"refused, as no intention allows {source} to call {destination}",
            f"lictor intentions create -from {source} -to {destination}",
        )
    if verdict.by_request:
        return Reason(
            "denied",
            f"{facts.request or 'the call'} is refused by the permissions of intention {verdict.intention}:"
            f" {verdict.reason}",
            f"add a permission to it: lictor intentions get {verdict.intention.replace(' => ', ' ')}",
        )
    same = verdict.intention == f"{source} => {destination}"
    return Reason(
        "denied",
        f"refused by intention {verdict.intention}",
        f"lictor intentions create -from {source} -to {destination}{' -replace' if same else ''}",
    )


def _unchecked_tokens(facts: Facts) -> Iterator[Reason]:
    """The first callee that can't check tokens, if none can."""
    if all(one.tokens for one in facts.callees):
        asked = f"refuses requests that need a token, as intention {facts.verdict.intention} asks for one"
        remedy = "upgrade Lictor on {}, and restart the sidecar"
        yield from _counted(
            [Reason("denied", f"{one.named} {asked}: {one.tokens}", remedy.format(one.node)) for one in facts.callees]
        )


def _failed_trials(facts: Facts, callees: Sequence[Party]) -> Iterator[Reason]:
    """The first failed trial call, if none has succeeded with an instance that calls go to."""
    tried = [one for one in callees if one.tried is not None and not (one.failing or one.revoked)]
    if not tried or any(one.tried is not None and not one.tried.cause for one in tried):
        return
    yield from _counted([_of_trial(facts, one, one.tried) for one in tried if one.tried is not None])


_CERTIFICATE = frozenset(
    (
        "certificate",
        "expired-certificate",
        "untrusted-certificate",
        "no-certificate",
        "trust-domain",
        "peer-rejects-us",
    )
)
_WAY_OUT = "see the service's part of the terminating-gateway entry: docs/tasks/egress.md"
_PORT = frozenset(("refused", "timeout", "closed", "lost", "plain-text", "tls", "tls-version", "wrong-identity"))


def _of_trial(facts: Facts, one: Party, tried: Tried) -> Reason:
    clocks = next((side.clock for side in (*facts.callers, one) if side.clock), "")
    if tried.cause in _CERTIFICATE and clocks:
        return Reason("clock", f"{clocks} ({tried.text})", CLOCK_REMEDY)
    if tried.cause in _CERTIFICATE:
        return Reason(
            "certificate",
            f"the certificates of {facts.source} and {one.named} do not fit: {tried.text}",
            "see that both agents reach a server, which renews them, and compare the clocks: lictor check",
        )
    if tried.cause == "revoked":
        return Reason("revoked", f"{one.named} does not take the call: {tried.text}", "lictor identity list")
    if tried.cause in _PORT:
        return Reason(
            "port",
            f"the sidecar of {one.named} cannot be reached at {tried.address}: {tried.text}",
            f"open {tried.address} for the hosts of {facts.source}, and see that nothing else listens there",
        )
    if tried.cause == "app-down" and facts.is_outside:
        return Reason(
            "outside",
            f"the gateway {one.named} cannot reach {(facts.led_to or (facts.destination,))[0]}: {tried.text}",
            _WAY_OUT,
        )
    if tried.cause == "app-down":
        return Reason(
            "app",
            f"the app of {one.named} takes no connection: {tried.text}",
            "start it, and compare its port with the registered one: lictor catalog instances "
            f"{(facts.led_to or (facts.destination,))[0]}",
        )
    if tried.cause == "unusable-answer" and facts.is_outside:
        return Reason("outside", f"{facts.destination} is reached, and {tried.text}", _WAY_OUT)
    if tried.cause == "unusable-answer":
        service = (facts.led_to or (facts.destination,))[0]
        return Reason(
            "app",
            f"the app of {one.named} gave {facts.source} no usable answer: {tried.text}",
            f"see the app's log, and whether it speaks what is declared: lictor config read -kind service-defaults"
            f" -name {service}",
        )
    if tried.cause == "denied":
        return Reason(
            "denied", f"refused by {one.named}: {tried.text}", f"lictor intentions match {facts.destination}"
        )
    return Reason("unclear", f"{one.named} does not take the call: {tried.text}", "see the log of its sidecar")


def trouble_of(parties: Iterable[Party], cause: str) -> list[str]:
    """Return what is wrong with single instances, also where others can be called.

    ``cause``: what is named already; a trial call that failed for it says nothing more.
    """
    found = []
    for one in parties:
        tried = one.tried.text if one.tried is not None and one.tried.cause not in ("", cause) else ""
        known = (one.agent, one.sidecar, one.revoked, one.failing, one.tokens, tried, one.left_out, one.clock)
        if text := next(filter(None, known), ""):
            found.append(f"{one.named}: {text}")
    return found
