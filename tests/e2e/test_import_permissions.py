"""``lictor import -watch`` from a real Consul cluster, while the permissions of its token change."""

from __future__ import annotations

import json
import os
import uuid

import pytest

from cli.client import Api
from cli.demo.stage import wait_until
from cli.errors import CliError
from cli.from_consul.importer import Importer
from cli.from_consul.read import read_content
from tests.e2e.support_dev import dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
pytestmark = pytest.mark.skipif(not CONSUL, reason="CONSUL_PROGRAM names no program")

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
    except CliError:
        return False


@pytest.fixture
def consul(tmp_path):
    http, server, serf, wan = free_ports(4)
    ports = ("-http-port", http, "-server-port", server, "-serf-lan-port", serf, "-serf-wan-port", wan)
    (config := tmp_path / "consul.json").write_text(_acl_config(OLD_ROOT, "deny"))
    flags = ("-dns-port=-1", "-grpc-port=-1", "-bind=127.0.0.1", f"-config-file={config}")
    with running(CONSUL, "agent", "-dev", *map(str, ports), *flags, log=tmp_path / "consul.log"):
        api = Api(f"127.0.0.1:{http}", token=OLD_ROOT)
        assert wait_until(lambda: _is_ready(api), PATIENCE_S)
        for name in SERVICES:
            api.put("/v1/catalog/register", {"Node": "printer", "Address": "192.0.2.7", "Service": {"Service": name}})
        api.put("/v1/kv/app/limit", b"12")
        api.put("/v1/config", {"Kind": "service-defaults", "Name": "ipp", "Protocol": "http"})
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
