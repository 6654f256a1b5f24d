"""A ``service-intentions`` entry keeps its top-level JWT and its ``Meta`` however its sources change."""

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
        [entry(APP), delete("app")],
        [entry(APP, {"Name": "*", "Action": "deny"}), delete("app")],
        [entry(APP), upsert("app", jwt=JwtRequirement()), delete("app")],
        [entry(APP), delete("app"), batch(c.KVSet("unrelated", b""))],
        [entry(APP), delete("app"), batch(upsert("other", jwt=JwtRequirement()))],
        [entry(APP), batch(delete("app"), c.SetEntryJwt("shop", requiring("people")))],
        [entry()],
        [batch(entry())],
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


@pytest.mark.parametrize("last", [c.DeleteConfigEntry(KIND, "shop"), batch(delete("app"))])
def test_the_jwt_requirement_is_deleted_with_the_entry(last: c.Command) -> None:
    log = Log()
    for command in (entry(APP), last, upsert("web")):
        log.do(command)
    assert enforced(log, "web") is None


def read(log: Log) -> Any:
    return log.ask("config.get", kind=KIND, name="shop").value


def with_meta(*sources: dict[str, Any], **meta: str) -> c.SetConfigEntry:
    return c.SetConfigEntry(KIND, "shop", {"Sources": list(sources), "Meta": meta})


def tagged(source: str, **meta: str) -> c.UpsertIntention:
    return c.UpsertIntention(Intention(source, "shop", id=source, action="allow", meta=meta), resolve=False)


def stored_meta(log: Log, source: str) -> dict[str, str]:
    return log.ask("intentions.exact", source=source, destination="shop").value.meta


FINALIZE = c.KVSet("_lictor/internal/level", b"10")


def test_exempting_the_last_source_does_not_exempt_the_next() -> None:
    log = Log()
    for command in (entry(APP), upsert("app", jwt=JwtRequirement()), upsert("web")):
        log.do(command)
    assert (enforced(log, "app"), enforced(log, "web")) == (None, requiring("people"))


@pytest.mark.parametrize("removal", [c.DeleteConfigEntry(KIND, "shop"), c.SetEntryJwt("shop")])
def test_an_entry_without_sources_is_listed_until_it_is_deleted(removal: c.Command) -> None:
    log = Log()
    log.do(c.SetConfigEntry(KIND, "shop", {"Sources": [APP], "JWT": PEOPLE, "Meta": {"owner": "ci"}}))
    log.do(delete("app"))
    listing = log.ask("config.list", kind=KIND)
    [empty] = listing.value
    assert (empty["Sources"], empty["Meta"], top_level(log)) == ([], {"owner": "ci"}, "people")
    assert log.do(c.SetConfigEntry(KIND, "shop", {"Sources": [APP]}, cas_index=0)) is False
    assert log.do(c.SetConfigEntry(KIND, "shop", empty, cas_index=empty["ModifyIndex"])) is True
    assert read(log) == empty
    log.do(removal)
    assert log.ask("config.list", kind=KIND).value == []
    assert log.ask("config.list", kind=KIND).index > listing.index
    assert log.ask("config.get", kind=KIND, name="shop").index > empty["ModifyIndex"]
    assert not log.machine.store.of(EntryJwts).rows


def test_an_entry_that_omits_its_sources_does_not_delete_them() -> None:
    log = Log()
    log.do(entry(APP))
    refusal = log.apply(c.SetConfigEntry(KIND, "shop", {"JWT": ROBOTS})).refusal
    assert refusal is not None
    assert "omits Sources" in refusal.message
    assert enforced(log, "app") == requiring("people")


@pytest.mark.parametrize("written_at_level", [9, 10])
@pytest.mark.parametrize("meta", [{"owner": "ci"}, {}])
@pytest.mark.parametrize(
    "changes",
    [
        [upsert("a")],
        [tagged("a", ticket="7")],
        [upsert("app", "deny")],
        [tagged("app", ticket="7")],
        [tagged("a", ticket="7"), delete("app")],
        [batch(upsert("a"), tagged("b", ticket="7"))],
    ],
)
def test_changes_of_sources_keep_the_entrys_meta(changes: list[c.Command], meta: Any, written_at_level: int) -> None:
    log = Log(level=written_at_level)
    for command in (with_meta(APP, **meta), FINALIZE, *changes):
        log.do(command)
    assert read(log)["Meta"] == meta


def test_an_intention_keeps_its_own_meta_when_its_entry_is_written() -> None:
    log = Log()
    both = APP, {"Name": "web", "Action": "allow"}
    for command in (with_meta(APP, owner="ci"), tagged("web", ticket="7"), with_meta(*both, owner="ops")):
        log.do(command)
    assert read(log)["Meta"] == stored_meta(log, "app") == {"owner": "ops"}
    assert stored_meta(log, "web") == {"ticket": "7"}
    log.do(with_meta(*both))
    assert (read(log)["Meta"], stored_meta(log, "app"), stored_meta(log, "web")) == ({}, {}, {"ticket": "7"})


def test_an_entry_that_batches_write_has_the_meta_that_its_sources_share() -> None:
    """That is how an import, the mirror of a migration and older clients write an entry."""
    log = Log()
    for meta in ({"owner": "ci"}, {"owner": "ops"}, {}):
        log.do(batch(tagged("app", **meta), tagged("web", **meta)))
        assert read(log)["Meta"] == meta


def test_an_entry_with_only_a_meta_goes_with_its_last_source() -> None:
    log = Log()
    for command in (with_meta(APP, owner="ci"), delete("app")):
        log.do(command)
    assert read(log) is None
    assert not log.machine.store.of(EntryJwts).rows


def test_in_the_logs_of_level_9_an_entry_follows_its_sources() -> None:
    log = Log(level=9)
    for command in (entry(APP), delete("app"), with_meta(APP, owner="ci"), upsert("a")):
        log.do(command)
    assert (read(log)["Meta"], enforced(log, "a")) == ({}, None)
    assert not log.machine.store.of(EntryJwts).rows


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
