"""A ``service-intentions`` entry keeps its top-level JWT however its sources change."""

from __future__ import annotations

from typing import Any

import pytest

from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef
from raftstate.state import commands as c
from raftstate.state.entry_jwt import EntryJwts
from tests.support.state.log import Log

KIND = "service-intentions"
PEOPLE, ROBOTS = ({"Providers": [{"Name": name}]} for name in ("people", "robots"))
APP, BATCH = {"Name": "app", "Action": "allow"}, {"Name": "batch", "Action": "allow", "JWT": ROBOTS}


def requiring(provider: str) -> JwtRequirement:
    return JwtRequirement((ProviderRef(provider),))


def entry(*sources: dict[str, Any], jwt: dict[str, Any] | None = PEOPLE) -> c.SetConfigEntry:
    return c.SetConfigEntry(KIND, "shop", {"Sources": list(sources), "JWT": jwt})


def upsert(source: str, action: str = "allow", jwt: JwtRequirement | None = None) -> c.UpsertIntention:
    return c.UpsertIntention(Intention(source, "shop", id=source, action=action, jwt=jwt), resolve=False)


def batch(*commands: Any) -> c.Batch:
    return c.Batch(tuple(map(c.BatchChange, commands)))


def delete(source: str) -> c.DeleteIntention:
    return c.DeleteIntention(source=source, destination="shop")


def top_level(log: Log) -> str | None:
    jwt = log.ask("config.get", kind=KIND, name="shop").value.get("JWT")
    return jwt and str(jwt["Providers"][0]["Name"])


def enforced(log: Log, source: str, destination: str = "shop") -> Any:
    return log.ask("intentions.exact", source=source, destination=destination).value.jwt


@pytest.mark.parametrize(
    "history",
    [
        [entry(APP, BATCH)],
        [entry(BATCH)],
        [entry(APP, BATCH), delete("app")],
        [entry(APP), upsert("batch", jwt=requiring("robots"))],
        [entry(APP), upsert("app", jwt=requiring("robots"))],
        [entry(APP), batch(delete("app"), upsert("batch", jwt=requiring("robots")))],
        [entry(APP), batch(upsert("other", jwt=JwtRequirement()))],
        [entry(APP), upsert("web", "deny", JwtRequirement())],
        [
            entry(APP, BATCH, jwt=None),
            batch(upsert("app", jwt=requiring("people")), c.SetEntryJwt("shop", requiring("people"))),
        ],
    ],
)
def test_a_later_source_gets_the_top_level_jwt(history: list[c.Command]) -> None:
    log = Log()
    for command in [*history, upsert("web")]:
        log.do(command)
    assert top_level(log) == "people"
    assert enforced(log, "web") == requiring("people")


def test_an_intention_for_one_instance_does_not_bypass_the_entrys_jwt() -> None:
    log = Log()
    log.do(entry(APP, BATCH))
    log.do(c.UpsertIntention(Intention("web", "shop:shop-1", id="1", action="allow")))
    assert enforced(log, "web", "shop:shop-1") == requiring("people")


def test_exempting_one_source_does_not_exempt_the_next() -> None:
    log = Log()
    for command in (entry(APP), upsert("probe", jwt=JwtRequirement()), upsert("web")):
        log.do(command)
    assert (enforced(log, "probe"), enforced(log, "web")) == (None, requiring("people"))


def test_an_entry_is_read_as_it_was_written() -> None:
    log = Log()
    log.do(entry(APP, BATCH, {"Name": "evil", "Action": "deny"}))
    shown = log.ask("config.get", kind=KIND, name="shop").value
    assert ["JWT" in source for source in shown["Sources"]] == [False, True, False]
    log.do(entry(BATCH, jwt=None))
    assert top_level(log) is None
    before = log.ask("config.get", kind=KIND, name="shop").index
    log.do(entry(BATCH))
    assert top_level(log) == "people"
    assert log.ask("config.get", kind=KIND, name="shop").index > before


@pytest.mark.parametrize("last", [c.DeleteConfigEntry(KIND, "shop"), delete("app"), batch(delete("app"))])
def test_the_jwt_requirement_is_deleted_with_the_entry(last: c.Command) -> None:
    log = Log()
    for command in (entry(APP), last, upsert("web")):
        log.do(command)
    assert enforced(log, "web") is None


def test_below_the_feature_level_the_state_matches_older_servers() -> None:
    log = Log(level=1)
    for command in (entry(APP, BATCH), upsert("web")):
        log.do(command)
    assert enforced(log, "web") is None
    assert not log.machine.store.of(EntryJwts).rows


def test_an_entry_written_before_the_upgrade_keeps_the_jwt_it_is_read_with() -> None:
    log = Log(level=1)
    raised = c.KVSet("_lictor/internal/level", b"2")
    for command in (entry(APP), raised, upsert("batch", jwt=requiring("robots")), upsert("web")):
        log.do(command)
    assert (top_level(log), enforced(log, "web")) == ("people", requiring("people"))
