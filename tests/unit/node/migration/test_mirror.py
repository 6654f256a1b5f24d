"""The mirror also copies deletions, repairs copies that were lost, and follows a host that moves back."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from node.api.client.errors import NoAgent, Rejected
from node.api.client.response import Response
from node.backend.acl.tokens import hash_secret
from node.backend.protocol.migration_rpcs import LEADERS_MIRROR, MIRROR_TIMEOUT_S, MirrorReport, Part, ReportMirror
from node.migration.mirror import rounds, settings
from node.migration.mirror.catalog import CatalogMirror, ConsulCatalog
from node.migration.mirror.members import PROBE_S, Members
from node.migration.mirror.tokens import copy_tokens
from node.server.migration.operations import MigrationHandlers
from raftstate.model.rows.acl import Policy, Token
from raftstate.model.rows.migration import CONSUL_HEALTH, LICTOR_HEALTH, Phase
from raftstate.state import commands as c
from tests.support.promises import PATIENCE_S
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.node.migration.support_clusters import FakeConsul, FakeLictor, agent_row, response

ID, OTHER_ID = (f"00000000-0000-4000-8000-00000000000{number}" for number in (7, 8))
REGISTER, DEREGISTER = "/v1/catalog/register", "/v1/catalog/deregister"


class Catalogs:
    def __init__(self) -> None:
        self.consul = FakeConsul()
        self.lictor = FakeLictor()
        self._mirror = CatalogMirror(self.lictor)

    def mirror(self) -> list[tuple[str, Any]]:
        """Run a round, and return its writes to Consul."""
        self.consul.writes = []
        assert self._mirror.run(self.consul, self.consul, ConsulCatalog(self.consul), self.lictor.nodes()) == []
        return self.consul.writes

    def in_lictor(self, node: str) -> tuple[set[str], dict[str, str]] | None:
        """Return a node's services and the status of its checks."""
        store = self.lictor.store
        services = {row.id for row in store.services.rows.values() if row.node == node}
        checks = {row.check_id: row.status for row in store.checks.rows.values() if row.node == node}
        return (services, checks) if node in store.nodes.rows else None

    def add_lictor_host(self) -> None:
        """Add ``h1``, with ``web`` and with a current copy in Consul."""
        self.lictor.log.node("h1")
        self.lictor.log.service("h1", "web", "web")
        node, service = (body for _, body in self.mirror())
        self.consul.nodes["h1"] = node | {"Services": [service["Service"]]}
        self.consul.bodies["/v1/catalog/node/h1"] = {"Node": {"ID": "", "ModifyIndex": 7}}
        assert self.mirror() == []


def test_a_consul_host_is_copied_through_failure_recovery_and_removal() -> None:
    catalogs = Catalogs()
    for services, status in ((("web", "db"), "passing"), (("web",), "critical"), (("web", "db"), "passing")):
        catalogs.consul.nodes["h1"] = agent_row("h1", *services, status=status)
        catalogs.mirror()
        assert catalogs.in_lictor("h1") == (set(services), {CONSUL_HEALTH: status})
    catalogs.lictor.written.clear()
    assert catalogs.mirror() == catalogs.lictor.written == []
    row = catalogs.consul.nodes.pop("h1")
    catalogs.mirror()
    assert catalogs.in_lictor("h1") is None
    catalogs.consul.nodes["h1"] = row
    catalogs.mirror()
    assert catalogs.in_lictor("h1") == ({"web", "db"}, {CONSUL_HEALTH: "passing"})


def test_a_check_that_was_deleted_in_consul_leaves_the_copy() -> None:
    catalogs = Catalogs()
    row = catalogs.consul.nodes["h1"] = agent_row("h1")
    row["Checks"].append({"Node": "h1", "CheckID": "_node_maintenance", "Status": "critical"})
    catalogs.mirror()
    row["Checks"].pop()
    catalogs.mirror()
    assert catalogs.in_lictor("h1") == (set(), {CONSUL_HEALTH: "passing"})


def test_a_host_that_moves_to_lictor_and_back_is_copied_again() -> None:
    catalogs = Catalogs()
    catalogs.consul.nodes["h1"] = agent_row("h1", "web")
    catalogs.consul.bodies["/v1/agent/members"] = [{"Name": "h1", "Status": 1}]
    catalogs.mirror()
    catalogs.lictor.log.do(c.DeregisterNode("h1"))
    catalogs.lictor.log.node("h1")
    assert catalogs.mirror() == [], "Consul's agent still has the name"
    assert catalogs.in_lictor("h1") == (set(), {"serfHealth": "passing"})
    catalogs.lictor.log.node("h1", "critical")
    catalogs.consul.nodes["h1"]["Checks"].append({"Node": "h1", "CheckID": LICTOR_HEALTH, "Status": "critical"})
    assert catalogs.mirror() == [(DEREGISTER, {"Node": "h1", "CheckID": LICTOR_HEALTH})]
    assert catalogs.in_lictor("h1") == ({"web"}, {CONSUL_HEALTH: "passing"})


PRUNE = ("/v1/agent/force-leave/h1", None)
MEMBERS = "/v1/agent/members"
ALIVE, LEFT = ([{"Name": "h1", "Status": status}] for status in (1, 3))


def test_a_moved_host_is_copied_only_once_no_server_lists_its_former_member() -> None:
    catalogs = Catalogs()
    down, leader = FakeConsul(), FakeConsul()
    down.stop()
    catalogs.consul.servers += [down, leader]
    catalogs.lictor.log.node("h1")
    catalogs.consul.bodies[MEMBERS] = LEFT
    leader.bodies[MEMBERS] = ALIVE
    assert (catalogs.mirror(), leader.writes) == ([], []), "the agent may still run"
    leader.bodies[MEMBERS] = LEFT
    assert (catalogs.mirror(), leader.writes) == ([PRUNE], [PRUNE])
    catalogs.consul.bodies[MEMBERS] = []
    assert (catalogs.mirror(), leader.writes) == ([], [PRUNE] * 2)
    leader.bodies[MEMBERS] = []
    assert [path for path, _ in catalogs.mirror()] == [REGISTER]


def test_a_round_waits_only_once_and_briefly_for_a_silent_server_however_many_hosts_move() -> None:
    catalogs = Catalogs()
    silent = FakeConsul()
    silent.get = Mock(side_effect=NoAgent("timed out"))
    silent.is_reachable = Mock(return_value=False)
    catalogs.consul.servers.append(silent)
    assert catalogs.mirror() == []
    for name in ("h1", "h2", "h3"):
        catalogs.lictor.log.node(name)
    assert [path for path, _ in catalogs.mirror()] == [REGISTER] * 3
    silent.is_reachable.assert_called_once_with(PROBE_S)
    silent.get.assert_not_called()


def test_a_round_does_not_wait_while_the_pruning_thread_waits_for_a_silent_server() -> None:
    is_asked = threading.Event()
    may_respond = threading.Event()

    def wait_for_the_round(*request: object, **options: object) -> Response:
        is_asked.set()
        assert may_respond.wait(PATIENCE_S), "the round has waited for this server"
        return response([])

    silent = FakeConsul()
    silent.get = wait_for_the_round
    catalogs = Catalogs()
    catalogs.lictor.log.node("h1")
    with ThreadPoolExecutor() as pool:
        pruning = pool.submit(Members([silent]).prune, {"h0"})
        assert is_asked.wait(PATIENCE_S)
        writes = catalogs.mirror()
        may_respond.set()
    assert pruning.result() == set()
    assert [path for path, _ in writes] == [REGISTER]


def test_a_server_that_was_unreachable_at_a_move_is_pruned_later() -> None:
    consul, lictor, late = FakeConsul(), FakeLictor(), FakeConsul()
    consul.servers.append(late)
    late.bodies[MEMBERS] = [*LEFT, {"Name": "failed-consul-host", "Status": 4}]
    lictor.hosts = ("h1",)
    lictor.reports.append(MirrorReport("mirror", Part.CATALOG, copied_hosts=("h1",)))
    rounds._keep_pruning(consul, lictor, Mock(**{"wait.side_effect": [False, True]}))
    assert (consul.writes, late.writes) == ([], [PRUNE])


def test_a_rejected_prune_is_an_error_unless_gossip_was_first() -> None:
    server = FakeConsul()
    server.bodies[MEMBERS] = LEFT
    server.put = Mock(side_effect=Rejected("Permission denied", 403))
    with pytest.raises(Rejected):
        Members([server]).prune({"h1"})

    def already_pruned(*request: object, **options: object) -> None:
        server.bodies[MEMBERS] = []
        raise Rejected("No node found", 500)

    server.put = already_pruned
    assert Members([server]).prune({"h1"}) == {"h1"}


def test_the_failure_and_the_deletions_of_a_lictor_host_reach_consul() -> None:
    catalogs = Catalogs()
    catalogs.add_lictor_host()
    catalogs.lictor.log.node("h1", "critical")
    ((path, body),) = catalogs.mirror()
    assert (path, body["Checks"][0]["CheckID"], body["Checks"][0]["Status"]) == (REGISTER, LICTOR_HEALTH, "critical")
    catalogs.lictor.log.do(c.DeregisterService("h1", "web"))
    assert (DEREGISTER, {"Node": "h1", "ServiceID": "web"}) in catalogs.mirror()
    catalogs.lictor.log.do(c.DeregisterNode("h1"))
    ((path, body),) = catalogs.mirror()
    assert (path, body[0]["Node"]["Verb"], catalogs.in_lictor("h1")) == ("/v1/txn", "delete-cas", None)
    catalogs.consul.bodies["/v1/catalog/node/h1"]["Node"]["ID"] = ID
    assert catalogs.mirror() == [], "a Consul agent has just taken the name"


def test_a_failed_lictor_host_does_not_take_its_name_from_consul() -> None:
    catalogs = Catalogs()
    catalogs.lictor.log.node("h1", "critical")
    catalogs.consul.nodes["h1"] = agent_row("h1", status="critical")
    assert catalogs.mirror() == []


def test_a_token_is_copied_through_changes_and_deletion() -> None:
    consul, lictor = FakeConsul(), FakeLictor()
    lictor.log.do(c.UpsertPolicy(Policy(ID, "web")))
    lictor.log.do(c.UpsertToken(Token(OTHER_ID, hash_secret("Lictor's own"))))
    row = {"AccessorID": ID, "SecretID": "first", "CreateIndex": 1, "Policies": [{"ID": "consuls", "Name": "web"}]}

    def copy(*rows: Any) -> tuple[str, tuple[str, ...]] | None:
        consul.bodies["/v1/acl/tokens"] = rows
        for _ in range(2):
            lictor.written.clear()
            assert copy_tokens(consul, lictor) == []
        assert lictor.written == []
        token = lictor.store.tokens.rows.get(ID)
        return token and (token.secret_hash, token.policies)

    assert copy(row) == (hash_secret("first"), (ID,))
    assert copy(row | {"Policies": []}) == (hash_secret("first"), ())
    assert copy() is None
    assert OTHER_ID in lictor.store.tokens.rows


def test_a_token_is_not_copied_without_one_of_its_policies() -> None:
    consul, lictor = FakeConsul(), FakeLictor()
    consul.bodies["/v1/acl/tokens"] = [
        {"AccessorID": ID, "SecretID": "s", "Policies": [{"ID": OTHER_ID, "Name": "deny"}]}
    ]
    assert len(copy_tokens(consul, lictor)) == 1
    assert ID not in lictor.store.tokens.rows


def test_settings_are_copied_after_each_change_and_until_that_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    consul, lictor = FakeConsul(), FakeLictor()
    importer = Mock(**{"return_value.run.return_value.skipped": ()})
    tokens = Mock(return_value=[])
    monkeypatch.setattr(settings, "Importer", importer)
    monkeypatch.setattr(settings, "copy_tokens", tokens)
    monkeypatch.setattr(settings, "read_settings", lambda api: SimpleNamespace(listed=set()))
    monkeypatch.setattr(settings, "read_unsupported_entries", lambda api: ())
    mirror = settings.SettingsMirror(lictor)

    def copies_after(*changed: str) -> tuple[bool, bool]:
        consul.indexes |= {path: consul.indexes.get(path, 1) + 1 for path in changed}
        importer.reset_mock()
        tokens.reset_mock()
        mirror.run(consul, lictor.status(), lictor.status().migration)
        return importer.called, tokens.called

    assert copies_after() == (True, True)
    assert importer.call_args.kwargs["prune"], "deletions are copied too"
    assert copies_after() == (False, False)
    for path in ("/v1/connect/intentions", "/v1/query", "/v1/config/proxy-defaults"):
        assert copies_after(path) == (True, False)
    for name in ("policies", "roles", "auth-methods", "binding-rules"):
        assert copies_after(f"/v1/acl/{name}") == (True, True)
    tokens.side_effect = [["failed"], []]
    assert [copies_after("/v1/acl/tokens"), copies_after(), copies_after()] == [(False, True)] * 2 + [(False, False)]


def test_a_part_reports_errors_until_they_end_and_copies_only_while_it_may() -> None:
    consul, lictor = FakeConsul(), FakeLictor()
    reports: list[MirrorReport] = []
    is_active = True
    lictor.report = lambda report: reports.append(report) or is_active
    runner = rounds._PartRunner(consul, lictor, "mirror", Part.CATALOG, lambda report: None)

    def hosts_after_round() -> set[str]:
        runner.run(Mock(**{"wait.side_effect": [False, True]}))
        return lictor.nodes().keys() - {"consul-1"}

    consul.nodes["h1"] = agent_row("h1")
    assert hosts_after_round() == {"h1"}
    first = reports[-1]
    assert (first.error, first.consul_servers, first.consul_hosts) == ("", ("consul-1",), ("h1",))

    consul.is_running = False
    assert hosts_after_round() == {"h1"}
    assert (reports[-1].error, reports[-1].round_id) == ("Consul has stopped", first.round_id)
    consul.is_running = True
    hosts_after_round()
    assert reports[-1].error == ""
    assert reports[-1].round_id != first.round_id

    is_active = False
    consul.nodes["h2"] = agent_row("h2")
    lictor.log.service("h1", "outdated", "outdated")  # as the other mirror has copied it
    assert (hosts_after_round(), reports[-1].error) == ({"h1"}, rounds.STANDBY)
    is_active = True
    assert (hosts_after_round(), lictor.store.services.rows) == ({"h1", "h2"}, {})

    del consul.nodes["h2"]
    for phases in ((Phase.DRAINING, Phase.FROZEN, Phase.LOADED), (Phase.ABORTING,)):
        for phase in phases:
            lictor.log.do(c.SetMigrationPhase(phase, ""))
        assert hosts_after_round() == {"h1", "h2"}
    lictor.log.do(c.SetMigrationPhase(Phase.RUNNING, ""))
    assert hosts_after_round() == {"h1"}


@in_virtual_time
async def test_a_standby_takes_over_only_from_a_silent_mirror_and_the_leader_from_any() -> None:
    handlers = MigrationHandlers(*[Mock()] * 5)

    async def is_active(mirror: str, after_s: float = 0, part: Part = Part.CATALOG) -> bool:
        await asyncio.sleep(after_s)
        return await handlers.report(ReportMirror(MirrorReport(mirror, part)))

    assert await is_active("a")
    assert await is_active("a", MIRROR_TIMEOUT_S - 1)
    assert not await is_active("b", MIRROR_TIMEOUT_S - 1)
    assert await is_active("b", 2)
    assert not await is_active("a", part=Part.SETTINGS)
    assert await is_active(LEADERS_MIRROR, part=Part.SETTINGS)
    assert not await is_active("b")
