"""Feature levels: the level that each command needs, and what a state machine accepts below that level."""

from collections.abc import Iterator, Mapping
from typing import ClassVar

import msgspec
import pytest
from msgspec.structs import replace

from raftstate.entries import KINDS
from raftstate.entries.kinds.service_defaults import DefaultsEntry
from raftstate.model.levels import LEVEL, NO_LEVEL, OLDEST_LEVEL, RequiredLevel, level_required_by_value
from raftstate.model.wire import Wire
from raftstate.state import commands as c
from raftstate.state.levels import KEY, level_of, required_level
from tests.support.state.log import Log
from tests.support.state.newer import KIND, new_kind


class Row(Wire, frozen=True):
    field_levels: ClassVar[Mapping[str, int]] = {"peer": 1, "zones": 2}
    name: str = ""
    peer: str = ""
    zones: dict[str, str] = msgspec.field(default_factory=dict)


class NewCommand(msgspec.Struct, frozen=True):
    since_level: ClassVar[int] = 1
    rows: tuple[Row, ...] = ()


class OldCommand(msgspec.Struct, frozen=True):
    rows: tuple[Row, ...] = ()


@pytest.fixture
def made_up_kind() -> Iterator[None]:
    with new_kind():
        yield


def test_a_value_needs_the_highest_level_of_its_parts() -> None:
    assert level_required_by_value(OldCommand((Row("web"),))) == NO_LEVEL
    assert level_required_by_value(OldCommand((Row("web"), Row("api", peer="eu")))) == RequiredLevel(1, "Peer")
    assert level_required_by_value(OldCommand((Row("api", peer="eu", zones={"a": "b"}),))) == RequiredLevel(
        2, "Zones"
    )
    assert level_required_by_value(NewCommand()) == RequiredLevel(1, "NewCommand")


def test_a_transaction_over_the_operation_limit_of_level_0_is_rejected_there() -> None:
    operations = tuple(c.TxnKV("get", str(number)) for number in range(65))
    refused = "too-large", "Transaction contains too many operations (65 > 64): split it"
    assert Log(level=0).refused(c.Txn(operations)) == refused


def test_declaring_a_level_for_a_missing_field_is_an_error() -> None:
    class Misspelt(msgspec.Struct):
        field_levels: ClassVar[Mapping[str, int]] = {"pear": 1}
        peer: str = ""

    with pytest.raises(TypeError, match=r"Misspelt\.field_levels names pear"):
        level_required_by_value(Misspelt())


def test_what_the_last_release_can_write_needs_no_level() -> None:
    splitter = {"splits": [{"weight": 100}]}
    for command in (
        c.KVSet("a", b"1"),
        c.SetConfigEntry("service-splitter", "web", splitter),
        c.SetConfigEntry("service-intentions", "web", {"Sources": [{"Name": "api", "Action": "allow"}]}),
        c.SetConfigEntry("service-splitter", "web", {"no": "such field"}),
        c.SetConfigEntry("nonsense", "web", {}),
    ):
        assert required_level(command) == NO_LEVEL, command


def test_a_new_kind_needs_its_level_alone_and_in_a_batch() -> None:
    entry = c.SetConfigEntry(KIND, "edge", {})
    with new_kind(LEVEL):
        assert required_level(entry) == RequiredLevel(LEVEL, "the kind made-up-gateway")
        assert required_level(c.Batch((c.BatchChange(c.KVSet("a")), c.BatchChange(entry)))) == required_level(entry)
    with new_kind(OLDEST_LEVEL):
        assert required_level(entry) == NO_LEVEL


class Defaults(DefaultsEntry, frozen=True):
    field_levels: ClassVar[Mapping[str, int]] = {"made_up": LEVEL}
    made_up: bool = False


def test_a_new_field_of_an_entry_needs_its_level_however_it_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(KINDS, "service-defaults", replace(KINDS["service-defaults"], schema=Defaults))
    assert required_level(c.SetConfigEntry("service-defaults", "web", {"protocol": "http"})) == NO_LEVEL
    for value in (True, False):
        asks = c.SetConfigEntry("service-defaults", "web", {"protocol": "http", "made_up": value})
        assert required_level(asks) == RequiredLevel(LEVEL, "MadeUp of service-defaults")


@pytest.mark.usefixtures("made_up_kind")
def test_replicas_reject_a_new_kind_like_the_last_release_until_the_level_is_reached() -> None:
    """Nodes of the last release hand on what they do not know, and all replicas must hold equal state."""
    log = Log(level=0)
    entry = c.SetConfigEntry(KIND, "edge", {"Port": 80})
    assert log.refused(entry) == (
        "invalid",
        "invalid config entry kind: made-up-gateway (known: proxy-defaults, service-defaults, service-intentions, "
        "service-resolver, service-router, service-splitter)",
    )
    log.do(c.KVCas(KEY, b"1", 0))
    assert level_of(log.machine.store) == 1
    assert log.do(entry) is True


@pytest.mark.parametrize(("level", "stored"), [(1, "1"), (2, "True")])
def test_replicas_equate_true_and_1_like_the_last_release_until_the_level_is_reached(level: int, stored: str) -> None:
    log = Log(level=level)
    for value in (1, True):
        log.do(c.SetConfigEntry("proxy-defaults", "global", {"Config": {"free": value}}))
    assert repr(log.machine.store.config_entries.rows["proxy-defaults", "global"].entry["Config"]["free"]) == stored


def test_a_non_numeric_level_is_ignored() -> None:
    log = Log(level=0)
    for value in (b"", b"one", b"-1"):
        log.do(c.KVSet(KEY, value))
        assert level_of(log.machine.store) == 0


@pytest.mark.parametrize(("held", "backed_up"), [(1, 0), (0, 1), (1, 1)])
def test_a_restored_backup_keeps_the_level_of_the_cluster(held: int, backed_up: int) -> None:
    log, other = Log(level=held), Log(level=backed_up)
    for _ in range(5):
        other.do(c.KVSet("a", b"other"))
    other.do(c.KVDelete(KEY if backed_up == 0 else "a"))
    restorer = log.machine.restorer()
    with other.machine.snapshot() as chunks:
        for chunk in chunks:
            restorer.feed(chunk)
    restorer.finish(at=1)
    assert level_of(log.machine.store) == 1
    log.index = 1
    log.do(c.KVSet("a", b"goes on"))
    copy = Log(level=0).machine
    with log.machine.snapshot() as chunks:
        copy.restore(chunks)
    assert copy.digest() == log.machine.digest()


class Timeout(Wire, frozen=True):
    seconds: int = 0

    def needed_level(self) -> RequiredLevel:
        return RequiredLevel(3, "a negative timeout") if self.seconds < 0 else NO_LEVEL


class Routes(Wire, frozen=True):
    timeouts: tuple[Timeout | None, ...] = ()


def test_a_nested_struct_that_only_computes_its_level_is_asked() -> None:
    assert level_required_by_value(Routes((Timeout(1), None))) == NO_LEVEL
    assert level_required_by_value(Routes((Timeout(1), Timeout(-1)))) == RequiredLevel(3, "a negative timeout")
