"""Turns a seed into the steps of an agent's life. They all concern one service, its sidecar and a few checks."""

import json
import random
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

SERVICE = "web"
SIDECAR = "web-sidecar-proxy"
CHECK_IDS = ("first", "second", "third")
ROUNDS = 12
Kind = Literal["put", "edit", "reload", "restart", "kill", "fill", "free"]


class Step(NamedTuple):
    kind: Kind
    target: str = ""
    """A request's path below ``/v1/agent/``, or a file's name."""
    body: dict[str, Any] | None = None
    """None deletes a file."""

    def __str__(self) -> str:
        return " ".join(filter(None, (self.kind, self.target, self.body and json.dumps(self.body))))


RELOAD = Step("reload")
KILL = Step("kill")
FILL = Step("fill")
FREE = Step("free")


def life(seed: int) -> list[Step]:
    """The disk fills in each odd seed. In the end, the API may take over from the files, which are then deleted."""
    chance = random.Random(seed)
    fills_at = chance.randrange(1, ROUNDS - 3) if seed % 2 else None
    steps: list[Step] = []
    for number in range(ROUNDS):
        if number == fills_at:
            steps.append(FILL)
        steps += _round(chance, number, is_full=FILL in steps)
    steps.append(_restart(chance))
    if chance.random() < 0.6:
        steps.append(Step("put", "service/register", _service(chance, "api")))
    if chance.random() < 0.6:
        steps.append(Step("put", "check/register", _check(CHECK_IDS[-1], "api")))
    steps += [Step("edit", "service"), Step("edit", "check"), _load(chance)]
    return list(_with_room_for_restarts(steps))


def _with_room_for_restarts(steps: list[Step]) -> Iterator[Step]:
    """Free the disk before a restart that would lose changes. The products differ in which ones need a write."""
    is_full = False
    has_changes = False
    for step in steps:
        if step.kind in ("restart", "kill") and is_full and has_changes:
            is_full = False
            yield FREE
        is_full |= step == FILL
        has_changes |= is_full and step.kind not in ("fill", "edit")
        yield step


def _round(chance: random.Random, number: int, *, is_full: bool) -> list[Step]:
    """Return requests, or a reload or restart after at most one edit. The first round registers the service."""
    check_id = chance.choice(CHECK_IDS)
    heartbeat = f"check/{chance.choice(('pass', 'pass', 'warn'))}/{{}}?note=report-{number}"
    maintenance = chance.choice(("maintenance", f"service/maintenance/{SERVICE}"))
    replace = chance.choice(("", "", "?replace-existing-checks=true"))
    separate = _check(check_id, "api") | chance.choice(({}, {"ServiceID": SERVICE}))
    choices = [
        (5, [Step("edit", "service", {"service": _service(chance, "file")}), _load(chance)]),
        (4, [Step("put", f"service/register{replace}", _service(chance, "api"))]),
        (2, [Step("edit", chance.choice(("service", "service", "check"))), _load(chance)]),
        (2, [Step("edit", "check", {"check": _check(CHECK_IDS[-1], "file")}), _load(chance)]),
        (2, [Step("put", "check/register", separate)]),
        (1, [Step("put", f"service/deregister/{chance.choice((SERVICE, SERVICE, SIDECAR))}")]),
        (3 if is_full else 1, [Step("put", f"check/deregister/{id}") for id in chance.sample(CHECK_IDS, 2)]),
        (6 if is_full else 2, [Step("put", f"{maintenance}?enable={chance.choice(('true', 'true', 'false'))}")]),
        (3, [Step("put", heartbeat.format(id)) for id in chance.sample(CHECK_IDS, 2)]),
        (1, [_load(chance)]),
    ]
    weights, rounds = zip(*(choices if number else choices[:2]), strict=True)
    return chance.choices(rounds, weights)[0]


def _load(chance: random.Random) -> Step:
    return _restart(chance) if chance.random() < 0.25 else RELOAD


def _restart(chance: random.Random) -> Step:
    return Step(chance.choice(("restart", "kill")))


def _check(check_id: str, source: str) -> dict[str, Any]:
    return {"id": check_id, "name": check_id, "ttl": "1h", "notes": source}


def _service(chance: random.Random, source: str) -> dict[str, Any]:
    service: dict[str, Any] = {"name": SERVICE, "port": 80, "tags": [source, chance.choice("ab")]}
    checks = [_check(id, source) for id in CHECK_IDS[:2] if chance.random() < 0.5]
    if source == "api":
        checks = [{"CheckID": check.pop("id"), **check} for check in checks]
    if checks:
        service["checks"] = checks
    if chance.random() < 0.4:
        service["connect"] = {"sidecar_service": {}}
    return service
