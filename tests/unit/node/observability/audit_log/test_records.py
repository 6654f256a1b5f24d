"""What the audit log shows of a command, and what it never shows."""

import contextvars

import msgspec
import pytest

from node.backend.protocol.audit_log_rpcs import Actor, Change, Record, Refusal, ReportRefusals
from node.backend.protocol.callers import API, LEADER, UNKNOWN, ActingFor, Caller, current_caller
from node.observability.audit_log.actors import Actors
from node.observability.audit_log.events import Events
from node.observability.audit_log.redaction import DETAILED_TEXTS, HIDDEN, Redactor
from node.observability.audit_log.refusals import SOURCES_MAX, WINDOW_S, SourceLimit
from node.security.tls.contexts import Peer
from raftstate.entries.key_material import SECRET_FIELDS
from raftstate.model.rows.acl import Token
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.intention import Intention
from raftstate.state import commands as c
from raftstate.state.machine import StateMachine
from raftstate.state.sealed import SEALED_FIELDS, SealedEntryField
from tests.support.telemetry.audit_records import ACCESSOR, SECRET, Log

NODE = Node("web-1", "10.0.0.1")


def test_an_update_has_the_fields_that_differ() -> None:
    log = Log()
    created = log.write(c.UpsertIntention(Intention("web", "api", "1", action="allow"), resolve=False))
    assert (created.changes[0].before, created.changes[0].after["Action"]) == (None, "allow")
    updated = log.write(c.UpsertIntention(Intention("web", "api", "1", action="deny"), resolve=False))
    assert updated.changes == [Change("intention/web/api", {"Action": "allow"}, {"Action": "deny"})]
    assert (updated.actor, updated.action, updated.outcome) == (Actor(API, node="web-1"), "UpsertIntention", "ok")
    assert log.write(c.DeleteIntention("1")).changes[0].verb == "deleted"


def test_a_retry_by_another_route_is_neither_a_conflict_nor_a_second_record() -> None:
    log = Log()
    assert log.write(c.KVSet("a", b"1"), "request").outcome == "ok"
    for actor in ("", '{"Origin":"api","Description":"%s"}' % ("é" * 200)):
        assert log.write(c.KVSet("a", b"1"), "request", actor) is None
    reused = log.write(c.KVSet("a", b"2"), "request")
    assert (reused.outcome, reused.reason, reused.objects) == ("failed", "request-id-reused", ("key/a",))


def test_outcomes_and_noise() -> None:
    log, check = Log(), Check("web-1", "ping", "ping", "passing")
    assert log.write(c.KVCas("a", b"", 7)).outcome == "unchanged"
    assert log.write(c.RegisterService(ServiceInstance("absent", "a", "a"))).reason == "unknown-node"
    failed = log.write(c.Txn((c.TxnKV("set", "a"), c.TxnKV("cas", "b", index=9))))
    assert (failed.reason, failed.objects) == ("rolled-back", ("key/a", "key/b"))
    assert len(log.write(c.CatalogRegister(NODE, checks=(check,))).changes) == 2
    for command in (
        c.CatalogRegister(NODE, checks=(check,)),
        c.RegisterCheck(msgspec.structs.replace(check, status="critical", output="refused")),
        c.SessionRenew("none"),
        c.Txn((c.TxnKV("get-tree", "a"),)),
        c.KVSet("_lictor/coordinates/web-1", b"{}"),
    ):
        assert log.write(command) is None, command


def test_a_large_change_is_cut_and_counted() -> None:
    log = Log()
    for number in range(1003):
        log.write(c.KVSet(f"a/{number}", b""))
    record = log.write(c.KVDeleteTree("a/"))
    assert (len(record.changes), record.omitted) == (1000, 3)


def test_a_hash_shows_a_change_but_cannot_be_tested_elsewhere() -> None:
    log = Log()
    first, other, second = (log.write(c.KVSet(*pair)).changes[0] for pair in (("a", b"1"), ("b", b"1"), ("a", b"2")))
    assert second.before == first.after != second.after
    assert other.after != first.after
    assert Redactor(b"").hide("1") == HIDDEN


URL = f"https://user:{SECRET}@example.com:8443/hook/{SECRET}?key={SECRET}"
DEFINITION = {"HTTP": URL, "Header": {"Authorization": [SECRET], "Name": [SECRET]}, "Body": SECRET}
ROUTE = {"Match": {"HTTP": {"PathPrefix": "/admin", "Header": [{"Name": "x-key", "Exact": SECRET}]}}}
DESTINATION = {"Destination": {"RequestHeaders": {"Set": {"Name": SECRET}}, "PrefixRewrite": "/a"}}


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        (c.KVSet("password", SECRET.encode()), "key/password"),
        (
            c.RegisterCheck(
                Check("web-1", "c", f"/a?key={SECRET}", notes=SECRET, output=SECRET, definition=DEFINITION)
            ),
            "com:8443/",
        ),
        (
            c.RegisterService(ServiceInstance("web-1", "a", "a", tags=(f"auth={SECRET}",), meta={"ID": SECRET})),
            "auth=",
        ),
        (c.SetConfigEntry("service-router", "api", {"Routes": [ROUTE | DESTINATION]}), "x-key"),
        (c.SetConfigEntry("proxy-defaults", "global", {"Config": {"protocol": "http", "key": SECRET}}), '"http"'),
        (c.SetConfigEntry("service-defaults", "api", {"Protocol": SECRET}), "failed"),
        (
            c.SetCAConfig("vault", {"Address": URL, "Token": SECRET, "AuthMethod": {"Params": {"Role": SECRET}}}),
            "vault",
        ),
        (c.UpsertToken(Token(ACCESSOR, "0" * 64, {"SecretID": SECRET}, sealed_secret=SECRET.encode())), HIDDEN),
    ],
)
def test_no_secret_is_shown(command: c.Command, shown: str) -> None:
    log = Log()
    log.write(c.RegisterNode(NODE))
    log.write(c.SetConfigEntry("proxy-defaults", "global", {"Config": {"protocol": "http2"}}))
    text = msgspec.json.encode(log.write(command)).decode()
    assert shown in text
    assert SECRET not in text
    assert "aHVudGVy" not in text


def test_a_new_field_is_hidden_until_it_is_listed() -> None:
    fields = {
        "Future": SECRET,
        "Nested": {"Name": SECRET, "Pin": 731_942},
        "Rows": [{"Name": SECRET}],
        "Name": b"hunter2",
    }
    text = str(Redactor(b"key").fields(fields.items()))
    assert SECRET not in text
    assert "731942" not in text


def test_no_sealed_field_of_an_entry_has_a_public_name() -> None:
    kinds = [field.kind for field in SEALED_FIELDS if isinstance(field, SealedEntryField)]
    names = {path.rpartition(".")[2] for kind in kinds for path in SECRET_FIELDS[kind]}
    assert names
    assert not names & DETAILED_TEXTS


def test_only_a_server_is_believed() -> None:
    actors = Actors(lambda: StateMachine().store, "server-1", enabled=True, has_acls=True)
    claimed = Caller(LEADER, "server-2", "10.0.0.9", "other", "dc9")
    assert actors.of_call(Peer("server-2", "server", "dc1"), claimed, "") == claimed
    from_agent = actors.of_call(Peer("web-1", "client", "dc1"), claimed, "used", "CatalogRegister")
    assert from_agent == Caller("agent", "web-1", "10.0.0.9", "used")
    assert actors.of_call(Peer("", "remote", "dc2"), claimed, "used").datacenter == "dc2"
    assert "other" not in repr(claimed) + actors.for_log(claimed)


def test_a_task_that_outlives_its_request_acts_for_nobody() -> None:
    with ActingFor(Caller(API)):
        inherited = contextvars.copy_context()
        assert inherited.run(current_caller) == Caller(API)
    assert inherited.run(current_caller) is None


def test_refusals_are_limited_by_source_and_counted() -> None:
    now = [0.0]
    limit, flood = SourceLimit(2, lambda: now[0]), Caller(API, "web-1", "10.0.0.1")
    assert [limit.admit(flood) for _ in range(5)] == [True, True, False, False, False]
    assert sum(limit.admit(Caller(API, "web-1", str(number))) for number in range(SOURCES_MAX + 9)) == SOURCES_MAX + 1
    assert limit.expire() == {}
    now[0] = WINDOW_S
    assert limit.expire() == {flood: 3, Caller(UNKNOWN): 8}
    assert limit.admit(flood)


async def test_a_count_names_a_token_only_if_all_of_its_refusals_had_it() -> None:
    now, records, store = [0.0], list[Record](), Log().machine.store
    limit = SourceLimit(1, lambda: now[0])
    for token in ["", "", *map(str, range(1000))]:
        limit.admit(Caller(API, "web-1", "10.0.0.1", token))
    now[0] = WINDOW_S
    counts = tuple(Refusal(source, 0.0, omitted=count) for source, count in limit.expire().items())
    events = Events(Actors(lambda: store, "s1", enabled=True, has_acls=True), records.append)
    await events.reported(ReportRefusals(counts, "web-1"))
    assert [
        (row.actor.description, row.actor.origin, row.actor.address, row.omitted) for row in records if row.actor
    ] == [
        ("anonymous", API, "10.0.0.1", 1),
        ("", UNKNOWN, "10.0.0.1", 990),
    ]
