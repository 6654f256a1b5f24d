"""The check, the mirror and the handover's snapshot, between a recording of Consul 1.15 and a real Lictor server."""

import base64
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.commands.migrate.check import check_migration
from node.api.client.client import ApiClient
from node.migration.clusters import Consul, Lictor, wait_for
from node.migration.mirror.catalog import CatalogMirror, ConsulCatalog
from node.migration.mirror.settings import SettingsMirror
from node.migration.mirror.trust import read_roots, trust_command
from node.migration.snapshot import read_keys_and_sessions, take_snapshot
from raftstate.model.rows.migration import Phase
from raftstate.state.commands import EndMigration, SetMigrationPhase, StageHandover, StartMigration
from tests.support.api.acl import ROOT
from tests.support.consul.recorded import RECORDINGS, RecordedConsul, recorded_consul
from tests.support.nodes.agent_process import AgentProcess
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S

CLUSTER_ID = "1ebf203f-0eb3-752e-d492-41e0a332a6da"


@pytest.fixture
def lictor(tmp_path: Path) -> Iterator[Lictor]:
    config = {
        "node_name": "new",
        "ports": dict(zip(("http", "dns", "server", "grpc"), free_ports(4), strict=True)),
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT}},
        "connect": {"enabled": True, "ca_config": {"cluster_id": CLUSTER_ID}},
    }
    (tmp_path / "agent.json").write_text(json.dumps(config))
    with AgentProcess(tmp_path / "log", "-dev", f"-config-file={tmp_path}/agent.json"):
        api = ApiClient(f"127.0.0.1:{config['ports']['http']}", PATIENCE_S, ROOT)
        wait_for(lambda: "" if read_roots(api) and api.get("/v1/acl/token/self") else "starting", PATIENCE_S)
        yield Lictor(api)


def mirror(consul: Consul, lictor: Lictor) -> list[str]:
    """Start a migration, and return what its first round could not copy."""
    lictor.write(StartMigration(consul.for_agents()))
    status = replace(lictor.status(), is_delegated=True)
    problems = CatalogMirror(lictor).run(consul, consul.api(), ConsulCatalog(consul.api()), {})
    return problems + SettingsMirror(lictor).run(consul.api(), status, status.migration)


@pytest.mark.parametrize("name", RECORDINGS)
def test_consul_1_15_is_checked_mirrored_and_handed_over(name: str, lictor: Lictor) -> None:
    api = lictor.api
    with recorded_consul(name) as recorded:
        consul = Consul([ApiClient(recorded.address)])
        paths = ("/v1/acl/tokens", "/v1/acl/policies", "/v1/query", "/v1/config/service-defaults")
        before = [api.get(path).json() for path in paths]
        assert check_migration(consul, lictor).blockers == []
        assert [api.get(path).json() for path in paths] == before
        assert {method for method, _, _ in recorded.requests} == {"GET"}
        assert not any("snapshot" in path for _, path, _ in recorded.requests)

        assert mirror(consul, lictor) == []
        if name == "with-mesh":
            assert lictor.write(trust_command(consul.api(), lictor, read_roots(consul.api())))
        snapshot = take_snapshot(consul.api())
        rehearsed = read_keys_and_sessions(consul.api())
    assert (rehearsed.entries, rehearsed.sessions) == (snapshot.entries, snapshot.sessions)

    def listed(rows: list[dict[str, str]], *fields: str) -> set[tuple[str, ...]]:
        return {tuple(row.get(field, "") for field in fields) for row in rows}

    login = next(token for token in recorded["/v1/acl/tokens"] if token.get("AuthMethod"))
    assert api.copy_with(token=login["SecretID"]).get("/v1/acl/token/self").json()["AuthMethod"] == "jobs"
    assert api.get("/v1/catalog/node/consul-1").json()["Services"].keys() == recorded["/v1/agent/services"].keys()
    lists = {"/v1/query": ("ID", "Name"), "/v1/acl/binding-rules": ("ID",), "/v1/acl/roles": ("ID", "Name")}
    if name == "with-mesh":
        lists["/v1/connect/intentions"] = "SourceName", "DestinationName", "Action"
        lists["/v1/config/service-router"] = ("Name",)
    for path, fields in lists.items():
        assert listed(api.get(path).json(), *fields) == listed(recorded[path], *fields) != set()

    assert [session.id for session in snapshot.sessions] == [row["ID"] for row in recorded["/v1/session/list"]]
    lictor.write(SetMigrationPhase(Phase.RUNNING, "test"))
    lictor.write(StageHandover("test", snapshot.index, entries=tuple(snapshot.entries.values())))
    for phase in (Phase.DRAINING, Phase.FROZEN, Phase.LOADED):
        lictor.write(SetMigrationPhase(phase, "test"))
    lictor.write(EndMigration("test"))
    wait_for(lambda: "" if api.get("/v1/kv/", {"recurse": ""}).json() == recorded["/v1/kv/?recurse"] else "keys", 60)


def test_the_check_does_not_contact_identity_providers(lictor: Lictor) -> None:
    """Only the servers need to reach them."""
    with recorded_consul("with-mesh") as recorded:
        config = recorded["/v1/acl/auth-method/jobs"]["Config"]
        config |= {"JWKSURL": f"http://{recorded.address}/jwks", "JWTValidationPubKeys": []}
        assert check_migration(Consul([ApiClient(recorded.address)]), lictor).blockers == []
    assert not any("jwks" in path for _, path, _ in recorded.requests)


@pytest.mark.slow
def test_the_check_does_not_take_hidden_data_of_lictor_for_none(lictor: Lictor) -> None:
    api = lictor.api
    policy = api.acl.policies.create({"Name": "narrow", "Rules": 'acl = "write" operator = "write" peering = "read"'})
    token = api.acl.tokens.create({"Policies": [{"ID": policy["ID"]}]})["SecretID"]
    api.kv.put("would-be-replaced", b"1")
    api.put("/v1/config", {"Kind": "service-defaults", "Name": "only-here", "Protocol": "http"})
    with recorded_consul("with-mesh") as recorded:
        blockers = check_migration(Consul([ApiClient(recorded.address)]), Lictor(api.copy_with(token=token))).blockers
    assert any(text.startswith("ACLs hide some of Lictor's keys") for text in blockers), blockers
    assert any(text.startswith("in Lictor, service-defaults: ACLs hide") for text in blockers), blockers


def test_servers_share_a_name_only_after_migrate_start(lictor: Lictor) -> None:
    with recorded_consul("with-mesh") as recorded:
        own = lictor.api.get("/v1/catalog/nodes").json()[0]
        server = recorded["/v1/internal/ui/nodes"][0]
        server |= {"Node": own["Node"], "Address": own["Address"]}
        server["Checks"] = [check | {"Node": own["Node"]} for check in server["Checks"]]
        consul = Consul([ApiClient(recorded.address)])
        assert check_migration(consul, lictor, after_start=True).blockers == []
        (blocker,) = check_migration(consul, lictor).blockers
    assert "both clusters have this name" in blocker


def add_faults(consul: RecordedConsul) -> list[str]:
    """Add objects that only a write to Lictor rejects, and return their names."""
    consul["/v1/config/service-splitter"].append(
        {"Kind": "service-splitter", "Name": "db", "Splits": [{"Weight": 100}]}  # its protocol is tcp
    )
    consul["/v1/query"][0]["Template"] = {"Type": "name_prefix_match", "Regexp": "("}
    consul["/v1/acl/binding-rules"][0]["Selector"] = "value.service =="
    consul["/v1/acl/roles"][0]["Description"] = "x" * 100_000
    token = consul["/v1/acl/tokens"][0]
    token["ServiceIdentities"] = [{"ServiceName": "a/b"}]
    node = consul["/v1/internal/ui/nodes"][0]
    services = [{"ID": f"s{number}", "Service": "s", "Tags": ["x" * 10_000]} for number in range(70)]
    consul["/v1/internal/ui/nodes"].append(node | {"Node": "crowded", "ID": "", "Services": services, "Checks": []})
    return [
        "service-splitter db",
        "prepared query near-db",
        "binding rule jobs",
        "role ops",
        f"token {token['AccessorID']}",
        "node crowded",
    ]


def test_the_check_reports_what_the_mirror_and_the_handover_would_reject(lictor: Lictor) -> None:
    with recorded_consul("with-mesh") as recorded:
        consul = Consul([ApiClient(recorded.address)])
        names = add_faults(recorded)
        recorded["/v1/internal/ui/nodes"][0]["Services"].append({"ID": "bad", "Service": "bad", "Tags": ["\x1b"]})
        values = {"large": bytes(600_000), "_lictor/x": b"", "k" * 3000: b"", "bytes-\ufffd": b"", "text-\ufffd": b""}
        key = recorded["/v1/kv/?recurse"][0]
        for name, value in values.items():
            recorded["/v1/kv/?recurse"].append(key | {"Key": name, "Value": base64.b64encode(value).decode()})
        recorded["/v1/kv/text-%EF%BF%BD"] = [key]
        blockers = check_migration(consul, lictor).blockers
        problems = mirror(consul, lictor)
    for name in (*names, "service bad on consul-1"):
        assert any(problem.startswith(name) for problem in problems), name
    keys = [text for text in blockers if text.startswith("key ")]
    assert {text.partition(": ")[0] for text in set(blockers) - set(keys)} == {
        text.partition(": ")[0] for text in problems
    }
    assert sorted(text[4:9] for text in keys) == ["_lict", "bytes", "kkkkk", "large"]
    assert lictor.api.get("/v1/catalog/service/api").json(), "a rejected service has dropped its node"


def test_the_settings_that_end_with_envoy_are_named(lictor: Lictor) -> None:
    with recorded_consul("with-mesh") as recorded:
        recorded["/v1/config/proxy-defaults"][0]["AccessLogs"] = {"Enabled": True, "TextFormat": "%START_TIME%"}
        differences = check_migration(Consul([ApiClient(recorded.address)]), lictor).differences
    named = [text.partition(" stops working")[0] for text in differences if " stops working" in text]
    assert named == [
        "proxy-defaults global: Config.envoy_prometheus_bind_addr",
        "proxy-defaults global: AccessLogs.TextFormat",
    ]


def test_the_external_checks_that_lictor_will_run_are_named(lictor: Lictor) -> None:
    probed = {"CheckID": "up", "Name": "up", "Status": "critical", "Definition": {"TCP": "192.0.2.7:5432"}}
    with recorded_consul("with-mesh") as recorded:
        for name, meta in (("db", {"external-node": "true"}), ("unmarked", {})):
            checks = [probed | {"Node": name, "ServiceID": "db-1"}, {"Node": name, "CheckID": "by-hand", "Name": "x"}]
            node = {"Node": name, "Address": "192.0.2.7", "Meta": meta, "Checks": checks}
            recorded["/v1/internal/ui/nodes"].append(node | {"Services": [{"ID": "db-1", "Service": "orders"}]})
        differences = check_migration(Consul([ApiClient(recorded.address)]), lictor).differences
    named, advice = (text for text in differences if "external check" in text)
    assert named == "check up of service orders on db: Lictor will run this external check"
    assert 'external_checks = "off"' in advice
