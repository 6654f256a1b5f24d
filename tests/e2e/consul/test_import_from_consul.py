"""``lictor import`` from a real Consul cluster with ACLs, while its data and the token's permissions change."""

import json
import os
import random
import uuid

import pytest

from cli.api.client import Api
from cli.commands.from_consul.services_back import copy_services_back
from cli.errors import UserFacingError
from node.migration.importing.archive import read_snapshot
from node.migration.importing.importer import Importer
from node.migration.importing.read import read_content
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running, typed
from tests.support.ports import free_ports
from tests.support.promises import wait_until

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
pytestmark = [pytest.mark.external, pytest.mark.skipif(not CONSUL, reason="CONSUL_PROGRAM names no program")]

OLD_ROOT, NEW_ROOT = str(uuid.UUID(int=1 << 64)), str(uuid.UUID(int=2 << 64))
READS = "".join(f'{name}_prefix "" {{ policy = "read" }}\n' for name in ("key", "node", "service", "query"))
READS += 'operator = "read"\n'
FULL = READS + 'acl = "write"\n'
SERVICES = ("ipp", "scan")


def _acl_config(root, policy):
    return json.dumps({"acl": {"enabled": True, "default_policy": policy, "tokens": {"master": root, "agent": root}}})


def _is_ready(api):
    try:
        return bool(api.get("/v1/acl/tokens").json() and api.get("/v1/health/state/any").json())
    except UserFacingError:
        return False


@pytest.fixture
def consul(tmp_path):
    http, server, serf, wan = free_ports(4)
    ports = ("-http-port", http, "-server-port", server, "-serf-lan-port", serf, "-serf-wan-port", wan)
    (config := tmp_path / "consul.json").write_text(_acl_config(OLD_ROOT, "deny"))
    flags = ("-dns-port=-1", "-grpc-port=-1", "-bind=127.0.0.1", f"-config-file={config}")
    with running(CONSUL, "agent", "-dev", *map(str, ports), *flags, log=tmp_path / "consul.log"):
        api = Api(f"127.0.0.1:{http}", token=OLD_ROOT)
        wait_until(lambda: _is_ready(api))
        for name in SERVICES:
            api.put("/v1/catalog/register", {"Node": "printer", "Address": "192.0.2.7", "Service": {"Service": name}})
        api.put("/v1/kv/app/limit", b"12")
        api.put("/v1/config", {"Kind": "service-defaults", "Name": "ipp", "Protocol": "http"})
        api.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http", "a": ""}})
        api.write("POST", "/v1/connect/intentions", {"SourceName": "a", "DestinationName": "ipp", "Action": "deny"})
        api.write("POST", "/v1/query", {"Name": "near", "Service": {"Service": "ipp"}})
        api.write("POST", "/v1/query", {"Name": "signed", "Token": OLD_ROOT, "Service": {"Service": "ipp"}})
        yield api


@pytest.fixture
def lictor(tmp_path):
    (config := tmp_path / "lictor.json").write_text(_acl_config(NEW_ROOT, "allow"))
    with dev_agent(tmp_path, f"-config-file={config}") as address:
        yield Api(address, token=NEW_ROOT)


def _objects(api):
    rows = read_content(api).rows
    return {(row.kind, row.name) for row in rows} | {
        ("service", name) for row in rows for name in row.fields.get("Services", ())
    }


def test_only_real_deletions_are_imported_when_the_token_loses_permissions(consul, lictor):
    policy = consul.put("/v1/acl/policy", {"Name": "import", "Rules": FULL}).json()
    token = consul.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}).json()
    importer = Importer(Api(consul.address, token=token["SecretID"]), lictor, prune=False)

    def import_with(rules):
        consul.put(f"/v1/acl/policy/{policy['ID']}", {"Name": "import", "Rules": rules})
        return importer.step()

    assert import_with(FULL)[1] == []
    imported = _objects(lictor)
    assert imported >= _objects(consul)
    for rules in (
        READS + 'acl = "read"',
        FULL + 'node "printer" { policy = "deny" }',
        FULL + 'service "ipp" { policy = "deny" }',
        FULL + 'key "app/limit" { policy = "deny" }',
        READS + 'query "near" { policy = "deny" }',
        'operator = "read"',
    ):
        _, skipped = import_with(rules)
        assert imported - _objects(lictor) == set(), rules
        assert skipped, rules
        assert import_with(FULL)[1] == []

    consul.put("/v1/catalog/deregister", {"Node": "printer", "ServiceID": "scan"})
    import_with(FULL)
    assert imported - _objects(lictor) == {("service", "scan")}
    import_with(FULL + 'node "printer" { policy = "deny" }')
    consul.put("/v1/catalog/deregister", {"Node": "printer"})
    import_with(FULL)
    assert imported - _objects(lictor) == {("service", "scan"), ("service", "ipp"), ("external node", "printer")}


def test_what_was_deleted_here_stays_deleted_when_permissions_return(consul, lictor):
    policy = consul.put("/v1/acl/policy", {"Name": "import", "Rules": FULL}).json()
    token = consul.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}).json()
    importer = Importer(Api(consul.address, token=token["SecretID"]), lictor, prune=False)
    importer.step()
    lictor.write("DELETE", "/v1/kv/app/limit")
    lictor.write("DELETE", "/v1/connect/intentions/exact", params={"source": "a", "destination": "ipp"})
    lictor.write("DELETE", "/v1/config/service-defaults/ipp")
    lictor.write("DELETE", f"/v1/query/{lictor.get('/v1/query').json()[0]['ID']}")
    lictor.put("/v1/catalog/deregister", {"Node": "printer"})
    remaining = _objects(lictor)
    for rules in ('acl = "write"', FULL, FULL + 'service "ipp" { policy = "deny" }', FULL):
        consul.put(f"/v1/acl/policy/{policy['ID']}", {"Name": "import", "Rules": rules})
        importer.step()
        assert _objects(lictor) == remaining, rules


def test_a_token_whose_update_is_rejected_is_still_deleted(consul, lictor):
    accessor = consul.put("/v1/acl/token", {}).json()["AccessorID"]
    Importer(consul, lictor, prune=False).step()
    consul.put(f"/v1/acl/token/{accessor}", {"Description": "too long " * 500})
    importer = Importer(consul, lictor, prune=False)
    assert [item.name for item in importer.step()[1]] == [accessor]
    consul.write("DELETE", f"/v1/acl/token/{accessor}")
    importer.step()
    assert ("token", accessor) not in _objects(lictor)


def test_a_recreated_token_replaces_the_deleted_one(consul, lictor):
    importer, token = Importer(consul, lictor, prune=False), consul.put("/v1/acl/token", {}).json()
    for kept, changed in (
        (["AccessorID"], {}),
        (["SecretID"], {}),
        (["AccessorID", "SecretID"], {"Local": True}),
        (["AccessorID", "SecretID"], {"ExpirationTTL": "1h"}),
    ):
        importer.step()
        consul.write("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        token = consul.put("/v1/acl/token", {name: token[name] for name in kept} | changed).json()
        assert importer.step()[1] == []
        assert _fields(lictor)["token", token["AccessorID"]] == _fields(consul)["token", token["AccessorID"]]


def test_a_rejected_replacement_reports_that_the_old_token_is_deleted(consul, lictor):
    importer, old = Importer(consul, lictor, prune=False), consul.put("/v1/acl/token", {}).json()
    importer.step()
    rules = 'service_prefix "" { policy = "read" }'
    policy = consul.put("/v1/acl/policy", {"Name": "late", "Rules": rules}).json()
    importer.step()
    lictor.write("DELETE", f"/v1/acl/policy/{policy['ID']}")
    consul.write("DELETE", f"/v1/acl/token/{old['AccessorID']}")
    consul.put("/v1/acl/token", {"AccessorID": old["AccessorID"], "Policies": [{"Name": "late"}]})
    (skipped,) = importer.step()[1]
    assert "it was deleted here, as in Consul, but its replacement was rejected" in skipped.reason
    assert ("token", old["AccessorID"]) not in _objects(lictor)


def test_no_acl_object_is_imported_after_a_rejected_rename(consul, lictor):
    policy = consul.put("/v1/acl/policy", {"Name": "team", "Rules": READS}).json()
    Importer(consul, lictor, prune=False).step()
    before = _objects(lictor)
    rules = f'{READS} key "app/limit" {{ policy = "write" }} acl = "read"'
    lictor.put("/v1/acl/policy", {"Name": "no-acl-writes", "Rules": rules})
    secret = lictor.put("/v1/acl/token", {"Policies": [{"Name": "no-acl-writes"}]}).json()["SecretID"]
    consul.put(f"/v1/acl/policy/{policy['ID']}", {"Name": "renamed", "Rules": READS})
    consul.put("/v1/acl/policy", {"Name": "team", "Rules": FULL})
    consul.put("/v1/kv/app/limit", b"13")
    changes, skipped = Importer(consul, Api(lictor.address, token=secret), prune=False).step()
    assert [change.row.name for change in changes] == ["app/limit"]
    assert {item.kind for item in skipped if "a rename was rejected" in item.reason} == {"policy", "role", "token"}
    assert _objects(lictor) >= before
    assert lictor.get("/v1/acl/policy/name/team").json()["Rules"] == READS


def test_a_replaced_node_or_entry_leaves_nothing_behind(consul, lictor):
    importer, ids = Importer(consul, lictor, prune=False), [str(uuid.UUID(int=number << 64)) for number in (3, 4)]
    for port, (name, id) in enumerate([("host", ""), ("Host", ""), ("Host", ids[0]), ("Host", ids[1]), ("Host", "")]):
        consul.put("/v1/catalog/deregister", {"Node": name})
        service = {"Service": "web", "Port": 80 + port}
        consul.put("/v1/catalog/register", {"Node": name, "ID": id, "Address": "192.0.2.8", "Service": service})
        consul.write("DELETE", f"/v1/config/service-defaults/{name}")
        consul.put("/v1/config", {"Kind": "service-defaults", "Name": name})
        assert importer.step()[1] == []
        rows = lictor.get("/v1/catalog/service/web").json()
        assert [(row["Node"], row["ID"], row["ServicePort"]) for row in rows] == [(name, id, 80 + port)]
        assert {row["Name"] for row in lictor.get("/v1/config/service-defaults").json()} == {name, "ipp"}


def test_a_node_that_is_renamed_by_its_id_stays_registered(consul, lictor):
    importer, node = (
        Importer(consul, lictor, prune=False),
        {"ID": str(uuid.UUID(int=3 << 64)), "Address": "192.0.2.8"},
    )
    for name in ("first", "second", "Second", "second"):
        consul.put("/v1/catalog/deregister", {"Node": name})
        consul.put("/v1/catalog/register", {**node, "Node": name, "Service": {"Service": "web"}})
        assert importer.step()[1] == []
        assert [row["Node"] for row in lictor.get("/v1/catalog/service/web").json()] == [name]


def test_a_write_with_a_request_id_deregisters_a_node_in_either_case(consul, lictor):
    for api in (consul, lictor):
        api.put("/v1/catalog/register", {"Node": "Host", "Address": "192.0.2.8", "Service": {"Service": "web"}})
        api.put("/v1/catalog/deregister", {"Node": "host"})
        assert api.get("/v1/catalog/service/web").json() == []


def test_the_token_of_the_import_is_not_deleted(consul, lictor):
    token = consul.put("/v1/acl/token", {"Policies": [{"Name": "global-management"}]}).json()
    Importer(consul, lictor, prune=False).step()
    importer = Importer(consul, Api(lictor.address, token=token["SecretID"]), prune=False)
    importer.step()
    consul.write("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    changes, skipped = importer.step()
    assert (changes, [(item.name, item.failed) for item in skipped]) == ([], [(token["AccessorID"], True)])


@pytest.mark.parametrize("narrow", ['node "printer" { policy = "read" }', 'node "x" { policy = "read" }'])
def test_nothing_is_deleted_if_permissions_return_during_a_pass(consul, lictor, monkeypatch, narrow):
    policy = consul.put("/v1/acl/policy", {"Name": "import", "Rules": FULL}).json()
    token = consul.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}).json()
    consul.put("/v1/catalog/register", {"Node": "x", "Address": "192.0.2.8"})
    old = Api(consul.address, token=token["SecretID"])
    importer = Importer(old, lictor, prune=False)
    importer.step()
    imported = _objects(lictor)

    def read_with_narrow_token(source):
        consul.put(f"/v1/acl/policy/{policy['ID']}", {"Name": "import", "Rules": narrow})
        content = read_content(source)
        consul.put(f"/v1/acl/policy/{policy['ID']}", {"Name": "import", "Rules": FULL})
        return content

    monkeypatch.setattr(importer, "_read", read_with_narrow_token)
    assert importer.step()[0] == []
    assert _objects(lictor) == imported


def test_every_kind_of_deletion_is_imported(consul, lictor):
    importer = Importer(consul, lictor, prune=False)
    consul.write("POST", "/v1/query", {"Template": {"Type": "name_prefix_match"}, "Service": {"Service": "ipp"}})
    consul.write("POST", "/v1/connect/intentions", {"SourceName": "*", "DestinationName": "*", "Action": "deny"})
    importer.step()
    paths = ["/v1/kv/app/limit", "/v1/config/service-defaults/ipp", "/v1/config/proxy-defaults/global"]
    for path in ("/v1/query", "/v1/connect/intentions"):
        paths += [
            f"{path}/{row['ID']}" for row in sorted(consul.get(path).json(), key=lambda row: row["CreateIndex"])
        ]
    for path in paths:
        consul.write("DELETE", path)
        changes, skipped = importer.step()
        assert ([change.sign for change in changes], skipped) == (["-"], []), path


def _edit(consul, rng, number):
    """Create, rename, relink or delete a random object. Names are few, so that they are reused and swapped."""
    kind, plural = rng.choice([("policy", "policies"), ("role", "roles"), ("token", "tokens"), ("intention", "")])
    path = f"/v1/acl/{kind}" if plural else "/v1/connect/intentions"

    def own(plural):
        rows = consul.get(f"/v1/acl/{plural}" if plural else path).json()
        return sorted((row for row in rows if row["Description"].isdigit()), key=lambda row: row["CreateIndex"])

    def links(plural):
        return [{"ID": row["ID"]} for row in own(plural) if rng.random() < 0.5]

    name, rows = rng.choice("abcd"), own(plural)
    body = {
        "policy": lambda: {"Name": name, "Rules": f'key "{number}" {{ policy = "read" }}'},
        "role": lambda: {"Name": name, "Policies": links("policies")},
        "token": lambda: {"Policies": links("policies"), "Roles": links("roles")},
        "intention": lambda: {"SourceName": name, "DestinationName": "db", "Action": rng.choice(["allow", "deny"])},
    }[kind]() | {"Description": str(number)}
    id = rng.choice([row.get("ID") or row["AccessorID"] for row in rows]) if rows and rng.random() < 0.7 else ""
    if id and rng.random() < 0.2:
        consul.write("DELETE", f"{path}/{id}")
    elif name in [row.get("Name") or row.get("SourceName") for row in rows]:
        return
    elif id:
        consul.put(f"{path}/{id}", body | {"ID": id} if kind != "token" else body)
    else:
        consul.write("PUT" if plural else "POST", path, body | ({"ExpirationTTL": "1h"} if kind == "token" else {}))


def _fields(api):
    """Return every object's fields by kind and name, without the digits that a snapshot or Lictor rounds off."""
    return {
        (row.kind, row.name): row.fields | {"ExpirationTime": row.fields.get("ExpirationTime", "")[:19]}
        for row in read_content(api).rows
    }


@pytest.mark.parametrize("mode", ["watch", "repeated", "snapshot"])
def test_random_edits_are_imported_in_one_pass(consul, lictor, tmp_path, mode):
    rng, importer, own = random.Random(mode), Importer(consul, lictor, prune=False), _fields(lictor).keys()
    for number in range(0, 400, 20):
        for offset in range(20):
            _edit(consul, rng, number + offset)
        if mode == "snapshot":
            (file := tmp_path / "consul.snap").write_bytes(consul.get("/v1/snapshot").body)
            importer = Importer(read_snapshot(str(file)), lictor, prune=False)
        elif mode == "repeated":
            importer = Importer(consul, lictor, prune=False)
        assert importer.step()[1] == []
        expected, imported = _fields(consul), _fields(lictor)
        assert {key: imported.get(key) for key in expected} == expected
        assert mode != "watch" or imported.keys() - own == expected.keys() - own
        assert Importer(consul, lictor, prune=False, dry_run=True).step() == ([], [])


def test_a_reused_name_does_not_change_the_permissions_of_other_tokens(consul, lictor):
    def put(name, rules, id=""):
        return consul.put(f"/v1/acl/policy/{id}".rstrip("/"), {"Name": name, "Rules": rules}).json()["ID"]

    first, second = put("team", READS), put("other", "")
    Importer(consul, lictor, prune=False).step()
    secret = lictor.put("/v1/acl/token", {"Policies": [{"Name": "team"}]}).json()["SecretID"]
    put("temporary", READS, first), put("team", FULL, second), put("other", READS, first)
    planned = Importer(consul, lictor, prune=False, dry_run=True).step()[0]
    changes, skipped = Importer(consul, lictor, prune=False).step()
    assert (changes, skipped) == (planned, [])
    assert Api(lictor.address, token=secret).get("/v1/acl/token/self").json()["Policies"] == [
        {"ID": first, "Name": "other"}
    ]
    assert lictor.get(f"/v1/acl/policy/{first}").json()["Rules"] == READS


@pytest.mark.parametrize("from_file", [False, True])
def test_empty_values_that_are_significant_are_imported(consul, lictor, tmp_path, from_file):
    splits = [{"Weight": 33.33, "ServiceSubset": "all"}, {"Weight": 66.67}]
    catch_all = {"Template": {"Type": "name_prefix_match"}, "Service": {"Service": "ipp", "NodeMeta": {"a": ""}}}
    consul.put("/v1/config", {"Kind": "service-resolver", "Name": "ipp", "Subsets": {"all": {}}})
    consul.put("/v1/config", {"Kind": "service-splitter", "Name": "ipp", "Splits": splits})
    consul.put("/v1/catalog/register", {"Node": "printer", "Address": "192.0.2.7", "NodeMeta": {"a": ""}})
    consul.write("POST", "/v1/query", catch_all)
    (file := tmp_path / "consul.snap").write_bytes(consul.get("/v1/snapshot").body)
    assert Importer(read_snapshot(str(file)) if from_file else consul, lictor, prune=False).step()[1] == []
    assert lictor.get("/v1/config/service-splitter/ipp").json()["Splits"] == splits
    assert [row["Node"]["Node"] for row in lictor.get("/v1/query/anything/execute").json()["Nodes"]] == ["printer"]
    assert Importer(consul, lictor, prune=False, dry_run=True).step() == ([], [])


def test_a_snapshot_of_lictor_is_rejected(lictor, tmp_path):
    (file := tmp_path / "own.snap").write_bytes(lictor.get("/v1/snapshot").body)
    with pytest.raises(UserFacingError, match="use lictor snapshot restore"):
        read_snapshot(str(file))


def test_removing_copies_fails_if_the_token_may_not_see_them(consul):
    for rules in ("", 'node "printer" { policy = "write" }'):
        policy = consul.put("/v1/acl/policy", {"Name": f"narrow-{len(rules)}", "Rules": rules}).json()
        secret = consul.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]}).json()["SecretID"]
        _, skipped = copy_services_back(Api(consul.address, token=secret), None)
        assert [item.failed for item in skipped] == [True]
    assert copy_services_back(consul, None) == ([], [])


def test_an_intention_is_replaced_although_consul_denies_the_exact_endpoint(consul):
    typed(consul.address, LICTOR, "intentions", "create", "-token", OLD_ROOT, "-replace", "a", "ipp")
    assert [row["Action"] for row in consul.get("/v1/connect/intentions").json()] == ["allow"]


def test_copying_services_back_names_the_cluster_that_rejects_its_token(consul, lictor, tmp_path):
    token = consul.put("/v1/acl/token", {"Policies": [{"Name": "global-management"}]}).json()
    flags = ("-from", consul.address, "-from-token", token["SecretID"], "-http-addr", lictor.address)
    log = tmp_path / "import.log"
    with running(*LICTOR, "import", *flags, "-token", NEW_ROOT, "-services-back", "-watch", "-every", "1s", log=log):
        wait_until(lambda: "Ctrl-C" in log.read_text(), explain=log.read_text)
        consul.write("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        wait_until(lambda: f"{consul.address}: ACL not found" in log.read_text(), explain=log.read_text)
