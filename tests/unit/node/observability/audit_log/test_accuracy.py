"""A record shows what its write did, in the terms of its author."""

import asyncio
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.backend.acl.tokens import hash_secret
from node.backend.protocol.audit_log_rpcs import KeyRead, Record, Refusal, ReportKeyReads, ReportRefusals
from node.backend.protocol.callers import API, Caller
from node.observability.audit_log.actors import Actors
from node.observability.audit_log.events import Events
from raftstate.model.rows.acl import Token
from raftstate.model.rows.auth_method import AuthMethod, MethodConfig
from raftstate.model.rows.intention import Intention
from raftstate.state import commands as c
from raftstate.state.families import handlers
from tests.support.state.commands import SETUP, commands_of
from tests.support.telemetry.audit_records import ACCESSOR, Log
from tests.support.timing.virtual_time import in_virtual_time

SECRET = "5ec2e700-0000-4000-8000-000000000000"
PORT_GRANT = c.UpsertIntention(Intention("web", "api", "1", action="allow", ports=("metrics",)), resolve=False)
LISTS = {"intention/": "intentions", "key/": "kv", "node/": "nodes", "service/": "services", "check/": "checks"}
LISTS |= {"session/": "sessions", "token/": "tokens", "policy/": "acl_policies", "role/": "acl_roles"}


@pytest.mark.parametrize("kind", list(handlers()), ids=lambda kind: kind.__name__)
@settings(max_examples=10, derandomize=True)
@given(data=st.data())
def test_every_kind_of_write_has_the_objects_that_it_created_and_deleted(kind: type, data: st.DataObject) -> None:
    log = Log()
    for command in SETUP:
        log.write(command)
    tables = {prefix: getattr(log.machine.store, name) for prefix, name in LISTS.items()}
    before = {prefix: set(table.rows) for prefix, table in tables.items()}
    record = log.write(data.draw(commands_of(kind)), "id")
    changes = record.changes if record else []
    for prefix, table in tables.items():
        verbs = [change.verb for change in changes if change.object.startswith(prefix)]
        assert verbs.count("created") == len(set(table.rows) - before[prefix])
        assert verbs.count("deleted") == len(before[prefix] - set(table.rows))
    assert record is None or (record.outcome == "ok") == bool(changes)


def test_a_grant_for_one_port_is_an_allow() -> None:
    log = Log()
    after = log.write(PORT_GRANT).changes[0].after
    assert (after["Action"], after["Ports"], "PortAction" in after) == ("allow", ["metrics"], False)
    (change,) = log.write(c.UpsertIntention(Intention("web", "api", "1", action="deny"), resolve=False)).changes
    assert (change.before, change.after) == ({"Action": "allow", "Ports": ["metrics"]}, {"Action": "deny"})


def test_during_an_upgrade_records_stay_comparable_with_those_of_older_servers() -> None:
    after = Log(level=3).write(PORT_GRANT).changes[0].after
    assert (after["Action"], after["Ports"][0][:5]) == ("deny", "hash:")


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("mesh", {"NewDefaults": {"remote-caller-address": False}}),
        ("mesh", {"HTTP": {"Incoming": {"RequestNormalization": {"MergeSlashes": True}}}}),
        ("service-defaults", {"CallerAddress": "loopback", "TrustForwardedFor": ["edge"]}),
    ],
)
def test_settings_that_grant_access_are_readable(kind: str, fields: dict[str, Any]) -> None:
    changes = Log().write(c.SetConfigEntry(kind, "mesh", fields)).changes
    (after,) = [change.after for change in changes if change.object == f"{kind}/mesh"]
    assert after | fields == after


def test_turning_off_what_is_on_by_default_is_a_change() -> None:
    log = Log()
    log.write(c.UpsertAuthMethod(AuthMethod("sso", "oidc")))
    record = log.write(c.UpsertAuthMethod(AuthMethod("sso", "oidc", config=MethodConfig(oidc_client_use_pkce=False))))
    assert record.changes[0].after == {"Config": {"OIDCClientUsePKCE": False}}


def test_a_write_without_effect_names_its_object() -> None:
    record = Log().write(c.DeleteAuthMethod("sso"), "request")
    assert (record.outcome, record.objects) == ("unchanged", ("auth-method/sso",))


@pytest.mark.parametrize("owner", [ACCESSOR, SECRET])
async def test_a_secret_in_place_of_an_id_is_hidden(owner: str) -> None:
    log = Log()
    records: list[Record] = [log.write(c.UpsertToken(Token(owner, hash_secret(SECRET))))]
    events = Events(Actors(lambda: log.machine.store, "s1", enabled=True, has_acls=True), records.append)
    objects = (f"token/{SECRET}", f"policy/{SECRET.upper()}")
    refusal = Refusal(Caller(API, token=SECRET), 0.0, f"GET /v1/query/{SECRET}", objects=objects)
    await events.reported(ReportRefusals((refusal,), "web-1"))
    records.append(log.write(c.UpsertToken(Token(SECRET, "0" * 64), cas_index=0)))
    records.append(log.write(c.DeleteToken(SECRET)))
    assert len(list(filter(None, records))) == 4
    assert SECRET not in str(records).lower() + events.actors.for_log(refusal.caller)


@pytest.mark.parametrize(("lag_s", "accessor"), [(0.3, ACCESSOR), (60.0, "")])
@in_virtual_time
async def test_a_key_read_names_a_token_that_this_server_applies_late(lag_s: float, accessor: str) -> None:
    log = Log()
    records: list[Record] = []
    events = Events(Actors(lambda: log.machine.store, "s1", enabled=True, has_acls=True), records.append)
    asyncio.get_running_loop().call_later(lag_s, log.write, c.UpsertToken(Token(ACCESSOR, hash_secret(SECRET))))
    await events.keys_read(ReportKeyReads((KeyRead(Caller(API, token=SECRET), 0.0, "GET", "web"),), node="web-1"))
    assert [record.actor.accessor_id for record in records] == [accessor]
