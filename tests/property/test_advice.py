"""After generated writes, each command that ``lictor why`` advises lets the call pass, and opens no other pair."""

import asyncio
import random
import uuid
from collections import Counter
from itertools import product
from unittest.mock import AsyncMock
from urllib.parse import urlencode

import msgspec
import pytest

from cli.main import main
from node.observability.diagnosis.collector import Collector
from node.observability.traffic import view
from proxy.authz import Request, compile_policy
from raftstate.entries.kinds.mesh import normalization_of
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from raftstate.model.values.identity import Identity
from raftstate.state import commands as c
from tests.support.diagnosis.advice import commands_in
from tests.support.state.history import serving_history

SOURCES = ("web", "web", "web:web-1", "WEB", "db", "*", "*")
DESTINATIONS = ("api", "api", "api", "api:api-1", "API", "db", "*")
PATHS = ("/orders", "/health", "/admin")
PORTS = ("http", "admin")
PERMISSIONS = (
    (Permission("allow", HTTPMatch(path_exact="/health")),),
    (Permission("allow", HTTPMatch(path_exact="/orders")),),
    (Permission("deny", HTTPMatch(path_prefix="/admin")), Permission("allow", HTTPMatch(path_prefix="/"))),
)
CALLERS = [Identity(name, f"{name.lower()}-{number}") for name in ("web", "WEB", "db", "other") for number in (1, 2)]
CALLEES = [(name, f"{name.lower()}-{number}") for name in ("api", "API", "db", "other") for number in (1, 2)]
KEEP = {"HTTP": {"Incoming": {"RequestNormalization": {"PathWithEscapedSlashesAction": "KEEP_UNCHANGED"}}}}


class Site:
    """web and api, with one instance each, and an agent that keeps a history. The default is to deny."""

    def __init__(self, node, history, ports):
        self.node = node
        self.store = history.store
        self.ports = ports

    async def register(self):
        await self.node.put(
            "/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
        )
        ports = [{"Name": name, "Port": 8001 + at, "Default": not at} for at, name in enumerate(self.ports) if name]
        upstreams = [
            {"DestinationName": "api", "DestinationPort": name, "LocalBindPort": 9100 + at}
            for at, name in enumerate(self.ports)
        ]
        for name, fields, proxy in (
            ("web", {"Port": 8000}, {"Upstreams": upstreams}),
            ("api", {"Ports": ports} if ports else {"Port": 8001}, {"LocalServicePorts": ports}),
        ):
            proxy |= {"DestinationServiceName": name, "DestinationServiceID": f"{name}-1"}
            sidecar = {"Service": f"{name}-proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy}
            for service in ({"Service": name, "ID": f"{name}-1", **fields}, sidecar):
                await self.node.put(
                    "/v1/catalog/register", {"Node": name, "Address": "127.0.0.1", "Service": service}
                )

    async def write(self, source, destination, **fields):
        row = Intention(source, destination, str(uuid.uuid4()), **({"ports": ()} | fields))
        (await self.node.backend.apply(c.UpsertIntention(row, resolve=False))).unwrap()

    async def delete(self, row):
        (await self.node.backend.apply(c.DeleteIntention(id=row.id))).unwrap()

    async def write_anything(self, rng):
        rows = list(self.store.intentions.rows.values())
        if rows and rng.random() < 0.3:
            return await self.delete(rng.choice(rows))
        destination = rng.choice(DESTINATIONS)
        fields = {"action": rng.choice(("allow", "deny"))}
        if destination != "*" and rng.random() < 0.25:
            fields = {"permissions": rng.choice(PERMISSIONS)}
        elif destination != "*" and self.ports == PORTS and rng.random() < 0.4:
            fields["ports"] = (rng.choice(PORTS),)
        return await self.write(rng.choice(SOURCES), destination, **fields)

    async def restore(self, rows):
        for row in list(self.store.intentions.rows.values()):
            await self.delete(row)
        for row in rows:
            row = msgspec.structs.replace(row, ports=row.ports or ())
            (await self.node.backend.apply(c.UpsertIntention(row, resolve=False))).unwrap()

    def allowed(self, paths=PATHS):
        """Return every request that the proxies allow."""
        mesh = self.store.config_entries.rows.get(("mesh", "mesh"))
        found = set()
        for port in self.ports:
            policy = compile_policy(self.store.intentions.rows.values(), False, port=port)
            for caller, callee, path in product(CALLERS, CALLEES, paths):
                request = Request("GET", path)
                request.normalization = normalization_of(mesh and mesh.entry)
                if policy.decide_request(caller, *callee, request).allowed:
                    found.add((caller.service, caller.instance, *callee, port, path))
        return found

    async def why(self, path, port=""):
        query = urlencode({"source": "web", "destination": "api", "path": path} | ({"port": port} if port else {}))
        return await self.node.get(f"/v1/mesh/why?{query}")

    async def run(self, words):
        flags = ["-yes"] if words[0] == "undo" else []
        arguments = [*words, *flags, "-confirm-within", "0s", "-http-addr", self.node.url]
        assert await asyncio.to_thread(main, arguments) == 0, words


@pytest.fixture(params=[("",), PORTS], ids=["one port", "named ports"])
async def site(request, tmp_path, monkeypatch):
    monkeypatch.setattr(Collector, "send_probes", AsyncMock(return_value=()))  # no proxy runs
    monkeypatch.setattr(view, "FAILURE_DELAY_S", 0.0)
    async with serving_history(tmp_path) as (node, history):
        site = Site(node, history, request.param)
        await site.register()
        yield site


def writes_in(answer):
    """Return the advised commands that change something, the undo first."""
    undo = [["undo", answer["UndoID"], answer["UndoObject"]]] if answer.get("UndoID") else []
    return undo + [words for words in commands_in(answer["Remedy"]) if words[1] in ("create", "delete")]


@pytest.mark.slow
async def test_advice_fixes_the_call_and_nothing_more(site):
    rng = random.Random(1)
    tried = Counter()
    for _ in range(120):
        await site.restore([])
        for _ in range(rng.randint(1, 7)):
            await site.write_anything(rng)
        call = ("web", "web-1", "api", "api-1", rng.choice(site.ports), rng.choice(PATHS))
        rows = list(site.store.intentions.rows.values())
        before = site.allowed()
        if call in before:
            continue
        answer = await site.why(call[-1], call[-2])
        assert answer["Cause"] == "denied", answer
        for words in writes_in(answer):
            await site.run(words)
            after = site.allowed()
            assert call in after, (words, rows)
            assert {(item[0].lower(), item[2].lower()) for item in after ^ before} == {("web", "api")}, (words, rows)
            if words[1] == "create":
                assert not [item for item in before - after if item[0].islower() and item[2].islower()], (words, rows)
                assert {item[-2] for item in after - before} == {call[-2]}, (words, rows)
            tried["undo" if words[0] == "undo" else words[1]] += 1
            await site.restore(rows)
    assert tried.keys() == {"undo", "create", "delete"}


async def test_a_deleted_wildcard_is_named_but_not_brought_back(site):
    await site.write("*", "*", action="allow")
    await site.restore([])
    answer = await site.why("/orders")
    assert answer["Changes"][0].startswith("intention/*/* was deleted")
    assert [words[1] for words in writes_in(answer)] == ["create"]


async def test_deleted_permissions_are_preferred_to_a_plain_intention(site):
    await site.write("web", "api", permissions=PERMISSIONS[1])
    await site.write("*", "*", action="allow")
    await site.restore([])
    answer = await site.why("/orders")
    assert writes_in(answer) == commands_in(answer["Remedy"]) == [["undo", answer["UndoID"], "intention/web/api"]]
    assert answer["Changes"][0].startswith("intention/web/api was deleted")


@pytest.mark.parametrize("path", ["/files/a%2Fb", "/files/a%5Cb"])
async def test_an_escaped_slash_needs_a_setting_and_no_permission(site, path):
    await site.write("web", "api", permissions=PERMISSIONS[2])
    assert (await site.why(path))["Remedy"].endswith("in the mesh entry to KEEP_UNCHANGED")
    assert "plain form" in (await site.why("/x%2F..%2Fadmin"))["Remedy"]
    await site.node.put("/v1/config", {"Kind": "mesh", **KEEP})
    assert site.allowed([path])
    await site.write("web", "api", permissions=PERMISSIONS[0])
    assert (await site.why(path))["Remedy"].startswith("add a permission")
