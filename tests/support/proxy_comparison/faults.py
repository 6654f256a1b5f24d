"""Instances that fail or hang: when a caller must leave one, when it must stay, and what it retries."""

import random
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from tests.support.proxy_comparison.excuses import lost_connection_status
from tests.support.proxy_comparison.mesh import PAIRINGS, PairedMesh, Pairing
from tests.support.proxy_comparison.scenario import INSTANCES, SUBSETS, Entry, protocol_of, resolver
from tests.support.proxy_comparison.wire import Request

TO_EJECT = 5
"""The manual's number of failures in a row."""
CALLS_TO_LEAVE = TO_EJECT + 2
"""Envoy applies an ejection in another thread."""
_STATUSES = {"5xx": ("500", "503"), "gateway-error": ("503",), "retriable-4xx": ("409",), "connect-failure": ()}


class Story(NamedTuple):
    kind: str
    """A ``burst`` of failures must move no call, an ``outage`` must move all, and a ``retry`` moves its own."""
    protocol: str
    policy: str
    """A hash policy between two instances, or ``failover``."""
    fault: str
    count: int
    retry_on: str = ""


def generate(seed: int) -> Story:
    chance = random.Random(seed)
    protocol = protocol_of(seed)
    kind = chance.choice(("burst", "outage", "retry"))
    policy = chance.choice(("ring_hash", "maglev"))
    if kind == "retry":  # without a failover target: `Difference.RETRY_TARGET`
        fault = chance.choice(("409", "500", "503"))
        return Story(kind, protocol, policy, fault, chance.randint(0, 3), chance.choice(("5xx", *_STATUSES)))
    policy = chance.choice((policy, "failover"))
    if kind == "burst":
        fault = chance.choice(("500", "503", "hang", "close", "early"))
        return Story(
            kind, protocol, policy, fault, CALLS_TO_LEAVE if fault == "early" else chance.randint(2, TO_EJECT - 1)
        )
    statuses = () if policy == "failover" else ("500", "503")  # `Difference.APP_ERRORS`
    return Story(kind, protocol, policy, chance.choice(("hang", "close", *statuses)), CALLS_TO_LEAVE)


def _entries(story: Story) -> list[Entry]:
    by_user = {"Policy": story.policy, "HashPolicies": [{"Field": "header", "FieldValue": "x-user"}]}
    api = resolver("api", LoadBalancer=by_user)
    if story.policy == "failover":
        api = resolver("api", DefaultSubset=SUBSETS[0], Failover={"*": {"Service": "alt"}})
    entries = [
        api,
        resolver("alt"),
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": story.protocol}},
        {"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "*", "Action": "allow"}]},
    ]
    if story.fault == "hang":
        entries.append({"Kind": "service-defaults", "Name": "api", "LocalRequestTimeoutMs": 400})
    if story.retry_on:
        route = {
            "Match": {"HTTP": {"PathPrefix": "/"}},
            "Destination": {"RetryOn": [story.retry_on], "NumRetries": story.count},
        }
        entries.append({"Kind": "service-router", "Name": "api", "Routes": [route]})
    return entries


def differences(mesh: PairedMesh, story: Story) -> list[str]:
    return [f"{story}: {pairing}: {text}" for pairing, text in problems(mesh, story).items()]


def problems(mesh: PairedMesh, story: Story) -> dict[Pairing, str]:
    """Return what went wrong in each pairing that does not follow the manual."""
    mesh.configure(_entries(story), dict.fromkeys(INSTANCES, "passing"), story.protocol)
    if story.fault == "hang":
        mesh.wait_for_inbound("api", '"0.400s"')
    # An app that closes a shared HTTP/2 connection would fail the other caller's request too.
    with ThreadPoolExecutor(1 if story.fault == "close" else len(PAIRINGS)) as pool:
        texts = list(pool.map(lambda pairing: _problem(mesh, story, pairing), PAIRINGS))
    return {pairing: text for pairing, text in zip(PAIRINGS, texts, strict=True) if text}


def _problem(mesh: PairedMesh, story: Story, pairing: Pairing) -> str:
    # A POST, because of `Difference.LOST_REQUESTS`.
    request = Request("web", "api", "POST", body_size=20, http2=story.protocol != "http").plus("x-user", "ann")
    if story.protocol == "grpc":
        request = request.plus("content-type", "application/grpc").plus("te", "trailers")
    first = mesh.call(pairing, request)
    if first.status != 200:
        return f"a healthy call got {first.status}"
    (home,) = first.receivers
    failing = request.plus(f"x-{home}", story.fault)._replace(body_size=10_000_000 if story.fault == "early" else 20)
    if story.kind == "retry":
        attempts = 1 + (story.count or 1) * (story.fault in _STATUSES[story.retry_on])
        at_one = mesh.call(pairing, failing).receivers
        at_all = mesh.call(pairing, request.plus("x-app", story.fault)).receivers
        is_right = len(at_one) == len(set(at_one)) == min(2, attempts) and len(at_all) == attempts
        return "" if is_right else f"expected {attempts} attempts, and got {at_one} and {at_all}"
    outcomes = [mesh.call(pairing, failing)[:2] for _ in range(story.count)]
    last = mesh.call(pairing, request)
    statuses = {"hang": (504, 503) if story.protocol == "grpc" else (504,), "early": (401,)}
    statuses["close"] = (lost_connection_status(pairing, story.protocol),)
    expected = [(status, (home,)) for status in statuses.get(story.fault) or [int(story.fault)]]
    has_failed = all(item in expected for item in (outcomes if story.kind == "burst" else outcomes[: TO_EJECT - 1]))
    has_stayed = last.receivers == (home,)
    if has_failed and last.status == 200 and has_stayed == (story.kind == "burst"):
        return ""
    return f"from {home}, the calls got {outcomes}, and then {last[:2]}"
