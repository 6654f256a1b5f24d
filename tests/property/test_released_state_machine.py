"""Until the feature level is raised, the state machine applies every log exactly as the last release does."""

import contextlib
import subprocess
from collections.abc import Iterator

import msgspec
from hypothesis import given, settings
from hypothesis import strategies as st

from raftstate.model.rows import new_defaults
from raftstate.model.rows.autopilot import AutopilotConfig
from raftstate.model.rows.catalog import Check, Node, ServiceInstance, ServiceProxy, Upstream
from raftstate.model.rows.prepared_query import PreparedQuery, ServiceQuery
from raftstate.state import commands as c
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.levels import KEY, required_level
from raftstate.state.machine import StateMachine
from tests.support.nodes.released import DIGEST_FUNCTION, PREVIOUS, command, released
from tests.support.state import commands as state_commands
from tests.support.state.random_config import configuration_log

LEVEL = PREVIOUS.level
REPLAY = f"""{DIGEST_FUNCTION}
import functools, sys, msgspec
# The release's digest evaluates a row's annotations for every row, which would be most of this test's time.
fields = functools.cache(msgspec.structs.fields)
msgspec.structs.fields = lambda value: fields(value if isinstance(value, type) else type(value))
from raftstate.state.machine import StateMachine
for line in sys.stdin:
    machine = StateMachine()
    for index, entry in enumerate(msgspec.json.decode(line, type=list[bytes]), 1):
        machine.apply(index, entry)
        print(digest(machine))
    sys.stdout.flush()
"""


@contextlib.contextmanager
def last_release() -> Iterator[subprocess.Popen[str]]:
    """Run a process that replays logs, one per line, and prints the digest after each command."""
    arguments = command(released(), "-c", REPLAY)
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield process


def assert_same_states(release: subprocess.Popen[str], log: list[c.Command], *, any_level: bool = False) -> None:
    """``any_level``: include what only an older leader would replicate."""
    assert release.stdin is not None
    assert release.stdout is not None
    log = [
        c.KVSet(KEY, str(LEVEL).encode()),
        *(one for one in log if any_level or required_level(one).level <= LEVEL),
    ]
    entries = [encode_envelope(Envelope(f"request-{n}", "2026-01-01T00:00:00Z", one)) for n, one in enumerate(log)]
    print(msgspec.json.encode(entries).decode(), file=release.stdin, flush=True)
    digests = [release.stdout.readline().strip() for _ in log]
    machine = StateMachine()
    for index, (one, entry, digest) in enumerate(zip(log, entries, digests, strict=True), 1):
        applied = machine.apply(index, entry)
        assert machine.digest() == digest, f"{one}: {applied.refusal or 'accepted'}"


def test_random_commands_give_the_same_state() -> None:
    with last_release() as release:

        @settings(max_examples=40, derandomize=True)
        @given(st.lists(state_commands.commands, min_size=10, max_size=60))
        def check(log: list[c.Command]) -> None:
            assert_same_states(release, [*state_commands.SETUP, *log])

        check()
        for seed in range(10):
            assert_same_states(release, list(configuration_log(seed)))


def test_updates_touch_the_same_watch_keys() -> None:
    log = [
        c.CatalogRegister(
            Node("n1", "10.0.0.1", meta={"port": str(port)}),
            ServiceInstance("n1", "a", "a", port=port),
            (Check("n1", "c"),),
        )
        for port in (80, 81)
    ]
    with last_release() as release:
        assert_same_states(release, log)


def test_rows_with_unused_new_fields_give_the_same_state() -> None:
    query = PreparedQuery(id="q1", name="web", service=ServiceQuery("web"))
    with last_release() as release:
        assert_same_states(release, [c.UpsertPreparedQuery(query, new=True), c.SetAutopilot(AutopilotConfig())])
        proxy = ServiceProxy(destination_service_name="web", upstreams=(Upstream(destination_name="db"),))
        sidecar = ServiceInstance("n1", "sidecar", "sidecar", kind="connect-proxy", port=80, proxy=proxy)
        assert_same_states(release, [c.RegisterNode(Node("n1", "10.0.0.1")), c.Txn((c.TxnService("set", sidecar),))])


def test_reworded_errors_give_the_same_state() -> None:
    """A rejection may be worded differently; the errors of a transaction change only with the feature level."""
    web = ServiceInstance("n1", "web", "web")
    names = [f"n{number}" for number in range(1000)]
    invalid = {
        "tags; the maximum is": msgspec.structs.replace(web, tags=tuple(names)),
        "longer than 255": msgspec.structs.replace(web, tags=("x" * 256,)),
        "control character: 'a\\nb'": msgspec.structs.replace(web, tags=("a\nb",)),
        "pairs; the maximum is": msgspec.structs.replace(web, meta=dict.fromkeys(names, "")),
        "contains a control character": msgspec.structs.replace(web, id="a\0{b}"),
        "or contain ':'": msgspec.structs.replace(web, service="a:b"),
    }
    node = c.RegisterNode(Node("n1", "10.0.0.1"))
    transaction = c.Txn(tuple(c.TxnService("set", service) for service in invalid.values()))
    with last_release() as release:
        assert_same_states(release, [node, *map(c.RegisterService, invalid.values()), transaction], any_level=True)

    machine = StateMachine()
    for index, one in enumerate((c.KVSet(KEY, b"2"), node, transaction), 1):
        applied = machine.apply(index, encode_envelope(Envelope("", "2026-01-01T00:00:00Z", one)))
    for text, error in zip(invalid, applied.value["Errors"], strict=True):
        assert text in error["What"]


def test_what_follows_consul_from_the_next_level_gives_the_same_state() -> None:
    log = [
        c.KVSet(new_defaults.KEY, new_defaults.NAMES_IGNORE_CASE.name.encode()),
        *(
            c.CatalogRegister(Node(name, "::1", id), external=True)
            for name, id in (("n", "1"), ("N", "2"), ("n", "3"))
        ),
        *(c.SetConfigEntry("service-defaults", name, {"Protocol": "http"}) for name in ("db", "DB")),
        c.SetConfigEntry("service-splitter", "shop", {"Splits": [{"Weight": 100, "Service": "db"}]}),
        c.SetConfigEntry("service-router", "Db", {"Routes": []}),
        c.DeleteConfigEntry("service-defaults", "Db"),
        c.Txn((c.TxnKV("set", "a", b"1"), c.TxnNode("delete-cas", Node("absent", ""), 5))),
    ]
    with last_release() as release:
        assert_same_states(release, log)
