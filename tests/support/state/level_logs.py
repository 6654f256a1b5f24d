"""Generates the logs that `pinned_logs` stores: random ones, and one for each rule that chance rarely reaches."""

import datetime
import random
from collections.abc import Iterable, Iterator
from functools import cache

from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from raftstate.model.rows import new_defaults
from raftstate.model.rows.acl import Token
from raftstate.model.rows.catalog import (
    ALIVE_OUTPUT,
    AWAITED_OUTPUT,
    PASSING,
    SERF_HEALTH,
    VERSION_META,
    Check,
    Node,
    ServiceInstance,
    ServiceProxy,
    TransparentProxy,
)
from raftstate.model.rows.certificates import CARoot
from raftstate.model.rows.cluster_keys import NODE_CA_KEY
from raftstate.model.rows.hosts import accessor_id_for, token_description
from raftstate.model.rows.kv import Session
from raftstate.model.rows.ports import ServicePort
from raftstate.model.rows.replication import ObjectChange, Primary, ReplicationState
from raftstate.state import commands as c
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.levels import KEY, required_level
from tests.support.nodes.released import PREVIOUS
from tests.support.state import commands as drawn
from tests.support.state.random_config import configuration_log, example_entries
from tests.support.state.replay import RESTORE, SAVE, Step

Event = c.Command | int | datetime.timedelta
"""A command, `SAVE`, `RESTORE`, or a step of the leader's clock."""
_START = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
_SECOND = datetime.timedelta(seconds=1)
_NODE = Node("n1", "10.0.0.1")
_WEB = ServiceInstance("n1", "web", "web", port=80)
_HOST_ID = "0123456789abcdef"


def logs_at(level: int) -> Iterator[tuple[str, list[Step]]]:
    """Yield the name and the steps of each log of a cluster that has this level."""
    raised = _raise_to(level)
    for number in range(6):
        yield f"random-{number}", _encoded([*raised, *drawn.SETUP, *_random_events(f"{level}/{number}")])
    for earlier in {0, max(level - 1, 0)}:
        before = [*_raise_to(earlier), *drawn.SETUP, *_random_events(f"{level}/before/{earlier}"), SAVE]
        after = [*raised, *_random_events(f"{level}/after/{earlier}"), RESTORE, *_random_events(f"{level}/restored")]
        yield f"upgraded-from-{earlier}", _encoded([*before, *after])
    yield "entries", _encoded([*raised, *configuration_log(level)])
    for case in (_catalog, _mesh, _spellings, _entries_in_use, _locks, _rebuild, _first_replication):
        yield case.__name__.strip("_"), _encoded([*raised, *case()])
    for saved in {min(level, 3), level}:
        yield f"hosts-of-{saved}", _encoded([*_raise_to(saved), *_host_tokens(), SAVE, *raised, *_expulsion()])
    if level in (6, 7):  # without and with the rule expires_requests_by_command
        yield "old-requests", _encoded([*raised, *[c.KVDelete("absent")] * 5200])
    if level >= 11:  # with the rule lower_case_takes_address
        sidecars = [c.CatalogRegister(_NODE, _sidecar("DB")), c.RegisterService(_sidecar("db"))]
        yield "two-spellings", _encoded([*raised, *sidecars])


def _raise_to(level: int) -> list[Event]:
    return [c.KVSet(KEY, str(level).encode()) if level else c.KVDelete(KEY)]


def _encoded(events: Iterable[Event]) -> list[Step]:
    steps: list[Step] = []
    now = _START
    for event in events:
        if isinstance(event, datetime.timedelta):
            now += event
        elif isinstance(event, int):
            steps.append(event)
        elif required_level(event).level <= PREVIOUS.level:
            now += _SECOND
            steps.append(encode_envelope(Envelope(f"r{len(steps)}", f"{now:%Y-%m-%dT%H:%M:%SZ}", event)))
    return steps


@cache
def _random_commands() -> list[c.Command]:
    found: list[c.Command] = []

    @settings(max_examples=150, derandomize=True, deadline=None, database=None)
    @given(st.lists(drawn.commands, min_size=20, max_size=20), st.lists(drawn.peering_commands, max_size=3))
    def collect(commands: list[c.Command], peering_commands: list[c.Command]) -> None:
        found.extend([*commands, *peering_commands])

    collect()
    return list({repr(command): command for command in found}.values())


def _random_events(seed: str) -> list[Event]:
    chance = random.Random(seed)
    events: list[Event] = [*chance.sample(_random_commands(), 70), 30 * _SECOND, -60 * _SECOND]
    chance.shuffle(events)
    return events


def _catalog() -> Iterator[Event]:
    yield c.CatalogRegister(_NODE, _WEB, (Check("n1", "c", service_id="web"),))
    for meta in ({VERSION_META: "1"}, {VERSION_META: "2"}):
        yield c.RegisterNode(replace(_NODE, meta=meta))
    yield c.RegisterService(replace(_WEB, port=81))
    for id in ("1", "2"):
        yield c.CatalogRegister(Node("external", "::1", id), external=True)
    unusual = (replace(_WEB, id="a", service="a:b"), replace(_WEB, id="b", tags=("x" * 256, "a\nb")))
    yield c.Txn(tuple(c.TxnService("set", service) for service in (*unusual, replace(_WEB, id="a\0"))))
    yield from map(c.RegisterService, unusual)
    yield c.Txn((c.TxnKV("set", "a", b"1"), c.TxnNode("delete-cas", Node("absent", ""), 5)))
    for value in (1, True):
        yield c.SetConfigEntry("proxy-defaults", "global", {"Config": {"option": value}})


def _sidecar(service: str, **proxy: object) -> ServiceInstance:
    name = f"{service}-sidecar-proxy"
    return ServiceInstance("n1", name, name, kind="connect-proxy", port=21000, proxy=ServiceProxy(service, **proxy))


def _mesh() -> Iterator[Event]:
    ports = (ServicePort("http", 80, default=True, virtual_port=8080), ServicePort("admin", 81, virtual_port=8081))
    yield c.CatalogRegister(_NODE, replace(_WEB, ports=ports))
    yield c.RegisterService(_sidecar("web", local_service_ports=ports, local_service_port=80))
    yield c.RegisterService(_sidecar("db", transparent_proxy=TransparentProxy(dialed_directly=True)))
    yield c.DeregisterService("n1", "db-sidecar-proxy")
    sources = [{"Name": "web", "Action": "allow"}, {"Name": "api", "Peer": "eu", "Action": "deny"}]
    yield c.SetConfigEntry("service-intentions", "db", {"Sources": sources})
    yield c.SetConfigEntry("service-defaults", "db", {"Protocol": "http"})
    yield c.SetConfigEntry("service-splitter", "shop", {"Splits": [{"Weight": 100, "Service": "db"}]})
    yield c.SetConfigEntry("proxy-defaults", "global", {})


def _spellings() -> Iterator[Event]:
    yield c.CatalogRegister(_NODE, _sidecar("db"))
    yield c.SetConfigEntry("service-defaults", "DB", {"TransparentProxy": {"DialedDirectly": True}})
    yield c.SetConfigEntry("mesh", "mesh", {"NewDefaults": {new_defaults.NAMES_IGNORE_CASE.name: True}})
    yield c.CatalogRegister(Node("N1", "::1", "2"), external=True)
    yield c.SetConfigEntry("service-router", "Db", {"Routes": []})
    yield c.SetConfigEntry("service-resolver", "WEB", {})
    yield c.DeleteConfigEntry("service-resolver", "web")


def _entries_in_use() -> Iterator[Event]:
    yield c.SetConfigEntry("proxy-defaults", "global", {"Config": {"protocol": "http"}})
    yield c.SetConfigEntry("jwt-provider", "login", example_entries()["jwt-provider"])
    entry = {"Sources": [{"Name": "web", "Action": "allow"}], "JWT": {"Providers": [{"Name": "login"}]}}
    yield c.SetConfigEntry("service-intentions", "db", entry)
    yield c.DeleteConfigEntry("jwt-provider", "login")
    yield c.DeleteIntention("", "web", "db")


def _locks() -> Iterator[Event]:
    yield c.RegisterNode(_NODE)
    yield SAVE
    yield c.SessionCreate(Session("s1", "n1", node_checks=(), lock_delay=15_000_000_000))
    yield c.KVLock("lock", b"1", "s1")
    yield c.SessionDestroy("s1")
    yield from (c.KVSet(f"tree/{number}", b"") for number in range(70))
    yield c.KVDeleteTree("tree/")
    for number in range(40):
        yield c.Txn((c.TxnKV("set", f"gone/{number}"), c.TxnKV("delete", f"gone/{number}")))
    yield RESTORE


def _rebuild() -> Iterator[Event]:
    alive = Check("n1", SERF_HEALTH, status=PASSING, output=ALIVE_OUTPUT)
    yield c.CatalogRegister(replace(_NODE, id="1", meta={VERSION_META: "1"}), _WEB, (alive,))
    yield SAVE
    yield c.RegisterCheck(replace(alive, output=AWAITED_OUTPUT))
    yield c.RegisterNode(replace(_NODE, id="2"))
    yield c.DeregisterNode("n1")
    yield c.AddCARoot(CARoot("r1", "root", "pem"), b"sealed")
    yield c.KVSet(NODE_CA_KEY, b"pem")
    yield c.Revoke("service", "web")
    yield RESTORE


def _host_tokens() -> list[c.UpsertToken]:
    tokens = (
        Token(
            accessor_id_for(_HOST_ID, bytes([number] * 8)),
            f"{number:064x}",
            description=token_description("n1", name),
        )
        for number, name in enumerate(("management", "dns"))
    )
    return [c.UpsertToken(token) for token in tokens]


def _expulsion() -> Iterator[Event]:
    yield RESTORE
    yield c.ExpelHost("n1")


def _first_replication() -> Iterator[Event]:
    tokens = [replace(command.token, local=False) for command in _host_tokens()]
    yield c.AdmitHost(_HOST_ID, "n1", acl_tokens=tuple(tokens))
    yield c.SetReplicationState(ReplicationState(Primary("dc1"), is_secondary=True))
    yield c.ReplicateObjects(tuple(ObjectChange(("tokens", token.accessor_id)) for token in tokens), cas_index=3)
