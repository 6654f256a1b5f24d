"""Requests that Consul's Go client, Consul.NET and Terraform's provider send, and what they read in the responses.

The server is configured like the one that the Go client's tests start.
"""

import base64
import copy
import json
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from email.message import Message
from functools import reduce
from http.client import HTTPConnection
from operator import getitem
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from node.security.tls.contexts import ALPN_JOIN
from node.version import CONSUL_VERSION
from tests.support.nodes.agent_process import AgentProcess
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

NODE, TOKEN = "node-1", "root"
AUTOPILOT = "operator/autopilot/configuration"


@dataclass
class Response:
    status: int
    text: str
    headers: Message

    @property
    def json(self) -> Any:
        assert self.status == 200, self.text
        return json.loads(self.text)

    @property
    def index(self) -> int:
        return int(self.headers["X-Consul-Index"])

    @property
    def warning(self) -> str:
        return " ".join(self.headers.get_all("X-Lictor-Warning") or ())


@dataclass
class Server:
    port: int
    config: Path

    def send(self, method: str, path: str, body: Any = None, **headers: str) -> Response:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)
        try:
            data = None if body is None else json.dumps(body)
            connection.request(method, f"/v1/{path}", data, headers or {"X-Consul-Token": TOKEN})
            response = connection.getresponse()
            return Response(response.status, response.read().decode(), response.headers)
        finally:
            connection.close()

    def get(self, path: str) -> Response:
        return self.send("GET", path)

    def put(self, path: str, body: Any = None) -> Response:
        return self.send("PUT", path, body)

    def is_ready(self) -> bool:
        try:
            return NODE in self.get("health/service/consul?passing").text
        except OSError:
            return False

    def cli(self, *words: str) -> int:
        return main([*words[:-1], "-http-addr", f"127.0.0.1:{self.port}", "-token", TOKEN, words[-1]])


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    directory = tmp_path_factory.mktemp("suites")
    names = ("dns", "http", "https", "serf_lan", "serf_wan", "server", "grpc", "grpc_tls")
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    config = {
        "node_name": NODE,
        "bootstrap": True,
        "server": True,
        "data_dir": str(directory / "data"),
        "bind_addr": "127.0.0.1",
        "log_level": "TRACE",
        "ports": ports,
        "segments": None,
        "version": CONSUL_VERSION,
        "performance": {"raft_multiplier": 1},
        "peering": {"enabled": True},
        "connect": {"enabled": True, "ca_config": {"cluster_id": "11111111-2222-3333-4444-555555555555"}},
        "acl": {"enabled": True, "default_policy": "allow", "tokens": {"master": TOKEN}},
        "autopilot": {"server_stabilization_time": "3s"},
    }
    found = Server(ports["http"], directory / "config.json")
    found.config.write_text(json.dumps(config))
    log = directory / "agent.log"
    with AgentProcess(log, "-config-file", str(found.config)):
        wait_until(found.is_ready, 2 * PATIENCE_S, explain=log.read_text)
        yield found


def test_usage_counts_instances_by_kind(server: Server) -> None:
    for service in (
        {"Service": "db"},
        {"Service": "native", "Connect": {"Native": True}},
        {"Service": "db-proxy", "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "db"}},
    ):
        body = {"Node": "counted", "Address": "127.0.0.2", "Service": service | {"Port": 80}}
        assert server.put("catalog/register", body).json
    response = server.get("operator/usage")
    usage = response.json["Usage"]["dc1"]
    assert response.index > 1
    assert (usage["ServiceInstances"], usage["BillableServiceInstances"]) == (4, 2)
    gateways = {f"{kind}-gateway": 0 for kind in ("api", "ingress", "mesh", "terminating")}
    assert usage["ConnectServiceInstances"] == {"connect-native": 1, "connect-proxy": 1, **gateways}


def test_peers_and_xds_share_the_grpc_tls_port(server: Server) -> None:
    port = json.loads(server.config.read_text())["ports"]["grpc_tls"]
    token = server.send("POST", "peering/token", {"PeerName": "other"}).json["PeeringToken"]
    assert json.loads(base64.b64decode(token))["ServerAddresses"] == [f"127.0.0.1:{port}"]
    for protocol in ("h2", ALPN_JOIN):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols([protocol])
        with context.wrap_socket(socket.create_connection(("127.0.0.1", port), PATIENCE_S)) as tls:
            assert tls.selected_alpn_protocol() == protocol
            if protocol == "h2":
                tls.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
                assert tls.recv(9)[3] == 4  # the gRPC server's SETTINGS frame


def test_an_agent_describes_itself(server: Server) -> None:
    info = server.get("agent/self").json
    assert info["Member"]["Tags"]["bootstrap"] == "1"
    assert info["DebugConfig"]["AdvertiseAddrLAN"] == "127.0.0.1"
    assert info["DebugConfig"]["Logging"] == {"LogLevel": "TRACE"}
    server.config.write_text(server.config.read_text().replace("TRACE", "DEBUG"))
    assert server.put("agent/reload").status == 200
    assert server.get("agent/self").json["DebugConfig"]["Logging"] == {"LogLevel": "DEBUG"}
    disk = server.get("agent/host").json["Disk"]
    assert 0 < disk["used"] <= disk["total"]
    # Terraform's tests wait until the server has two metadata keys.
    meta = server.get("health/service/consul").json[0]["Node"]["Meta"]
    assert meta == {"consul-network-segment": "", "consul-version": CONSUL_VERSION}
    gauges = {gauge["Name"] for gauge in server.get("agent/metrics").json["Gauges"]}
    assert {"consul.runtime.alloc_bytes", f"consul.{socket.gethostname()}.runtime.alloc_bytes"} <= gauges
    assert server.get("catalog/datacenters?cached").headers["X-Cache"] == "MISS"


@pytest.mark.parametrize(
    ("host", "status"),
    [("consul.service.consul", 200), (f"{NODE}.node.dc1.consul", 200), ("shop.service.consul", 403)],
)
def test_the_api_accepts_only_its_own_dns_names(server: Server, host: str, status: int) -> None:
    assert server.send("GET", "status/leader", Host=f"{host}:8500").status == status


def test_force_leave_of_a_live_node_warns_and_keeps_it(server: Server, capsys: pytest.CaptureFixture[str]) -> None:
    response = server.put(f"agent/force-leave/{NODE}?prune=1")
    assert (response.status, "is alive and stays a member" in response.warning) == (200, True)
    assert server.cli("force-leave", NODE) == 1
    assert "is alive" in capsys.readouterr().err
    assert server.is_ready()


def test_force_leave_of_a_live_node_still_fails_for_the_cli_of_older_releases(server: Server) -> None:
    headers = {"X-Consul-Token": TOKEN, "X-Lictor-Request-Id": "force-leave-1"}
    response = server.send("PUT", f"agent/force-leave/{NODE}", **headers)
    assert (response.status, response.text) == (500, f"node {NODE!r} is alive: stop its agent first")


def test_a_coordinate_wakes_a_query_that_waits_with_the_index_of_its_node(server: Server) -> None:
    assert server.put("catalog/register", {"Node": "placed", "Address": "127.0.0.3"}).json
    index = server.get("catalog/node/placed").index

    def first_coordinate() -> Response:
        # Other writes can end a blocking query early, and the node has no coordinate yet.
        while (response := server.get(f"coordinate/node/placed?index={index}&wait=5m")).status == 404:
            pass
        return response

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(first_coordinate)
        coordinate = {"Vec": [0] * 8, "Error": 1.5, "Adjustment": 0, "Height": 0.5}
        assert server.put("coordinate/update", {"Node": "placed", "Coord": coordinate}).status == 200
        assert waiting.result().json[0]["Coord"]["Height"] == 0.5
        assert waiting.result().index > index


def test_autopilot_settings_are_read_back_as_written(server: Server) -> None:
    wait_until(lambda: server.get(AUTOPILOT).json["ServerStabilizationTime"] == "3s")
    settings = {
        "CleanupDeadServers": False,
        "LastContactThreshold": "200ms",
        "ServerStabilizationTime": "10s",
        "RedundancyZoneTag": "zone",
        "DisableUpgradeMigration": True,
        "UpgradeVersionTag": "build",
    }
    response = server.put(AUTOPILOT, settings)
    assert "RedundancyZoneTag has no effect" in response.warning
    assert "UpgradeVersionTag has no effect" in response.warning
    assert server.put(AUTOPILOT, server.get(AUTOPILOT).json).json is True
    assert server.get(AUTOPILOT).json.items() >= settings.items()
    assert server.put(AUTOPILOT, {"LastContactThreshold": "-1s"}).status == 400
    # The Go client sends null for a duration that is not set.
    assert server.put(AUTOPILOT, {"LastContactThreshold": None, "ServerStabilizationTime": None}).json is True
    assert server.get(AUTOPILOT).json["ServerStabilizationTime"] == "0s"


def test_unknown_keys_of_proxy_defaults_are_stored_with_a_warning(server: Server) -> None:
    config = {"foo": "bar", "protocl": "http"}
    response = server.put("config", {"Kind": "proxy-defaults", "Name": "global", "Config": config})
    assert response.json is True
    assert "Config['foo'] is stored, but has no effect" in response.warning
    assert "did you mean 'protocol'?" in response.warning
    assert server.get("config/proxy-defaults/global").json["Config"] == config


HEALTH_CHECK = ("UpstreamConfig", "Defaults", "PassiveHealthCheck")
REMOTE_KEYS = {"URI": "https://127.0.0.1:9/keys"}


@pytest.mark.parametrize(
    ("kind", "other_fields", "path", "in_go"),
    [
        ("service-defaults", {}, (*HEALTH_CHECK, "Interval"), 90_000_000_000),
        ("service-defaults", {}, (*HEALTH_CHECK, "BaseEjectionTime"), 90_000_000_000),
        (
            "jwt-provider",
            {"JSONWebKeySet": {"Remote": REMOTE_KEYS}},
            ("JSONWebKeySet", "Remote", "CacheDuration"),
            90_000_000_000,
        ),
        ("service-resolver", {}, ("ConnectTimeout",), "90s"),
    ],
)
def test_the_go_client_reads_durations_in_the_type_that_it_decodes(
    server: Server, kind: str, other_fields: dict[str, Any], path: tuple[str, ...], in_go: int | str
) -> None:
    entry = {"Kind": kind, "Name": "timed", **copy.deepcopy(other_fields)}
    reduce(lambda part, key: part.setdefault(key, {}), path[:-1], entry)[path[-1]] = "90s"
    assert server.put("config", entry).json
    go = {"X-Consul-Token": TOKEN, "User-Agent": "Go-http-client/1.1"}
    read = server.send("GET", f"config/{kind}/timed", **go).json
    assert reduce(getitem, path, read) == in_go
    assert read in server.send("GET", f"config/{kind}", **go).json
    assert reduce(getitem, path, server.get(f"config/{kind}/timed").json) == "90s", "other clients read it as written"
    assert server.send("DELETE", f"config/{kind}/timed").status == 200


def test_the_go_client_reads_a_cookie_lifetime_as_a_number_and_route_timeouts_as_strings(server: Server) -> None:
    cookie = {"Field": "cookie", "FieldValue": "sid", "CookieConfig": {"TTL": "1m"}}
    for entry in (
        {"Kind": "service-defaults", "Protocol": "http"},
        {"Kind": "service-resolver", "LoadBalancer": {"Policy": "ring_hash", "HashPolicies": [cookie]}},
        {"Kind": "service-router", "Routes": [{"Destination": {"RequestTimeout": "5s"}}]},
    ):
        assert server.put("config", entry | {"Name": "sticky"}).json
    go = {"X-Consul-Token": TOKEN, "User-Agent": "Go-http-client/2.0"}
    balancer = server.send("GET", "config/service-resolver/sticky", **go).json["LoadBalancer"]
    assert balancer["HashPolicies"][0]["CookieConfig"] == {"TTL": 60_000_000_000}
    routes = server.send("GET", "config/service-router/sticky", **go).json["Routes"]
    assert routes[0]["Destination"]["RequestTimeout"] == "5s"


def test_the_locality_of_a_registered_node_orders_results(server: Server) -> None:
    for node, zone in (("a-far", "eu-2"), ("b-origin", "eu-1"), ("c-near", "eu-1")):
        body = {"Node": node, "Address": "127.0.0.4", "Locality": {"Region": "eu", "Zone": zone}}
        assert server.put("catalog/register", body).json
    nodes = server.get("catalog/nodes?near=b-origin&node-meta=region:eu").json
    assert [node["Node"] for node in nodes] == ["b-origin", "c-near", "a-far"]
    response = server.put("catalog/register", body | {"NodeMeta": {"zone": "rack-7"}})
    assert "Locality.Zone has no effect" in response.warning
    assert server.get("catalog/node/c-near").json["Node"]["Meta"] == {"region": "eu", "zone": "rack-7"}


def test_the_services_of_all_namespaces_can_be_exported(server: Server) -> None:
    def export(namespace: str) -> Response:
        services = [{"Name": "*", "Namespace": namespace, "Consumers": [{"Peer": "partner"}]}]
        return server.put("config", {"Kind": "exported-services", "Name": "default", "Services": services})

    assert export("*").json is True
    assert export("billing").status == 400
    assert server.put("config", {"Kind": "service-defaults", "Name": "web", "Namespace": "*"}).status == 400


def test_a_discovery_chain_is_compiled_for_another_datacenter(server: Server) -> None:
    overrides = {"OverrideMeshGateway": {"Mode": "local"}, "OverrideProtocol": "grpc"}
    response = server.send("POST", "discovery-chain/web?compile-dc=dc2", overrides)
    chain = response.json["Chain"]
    assert (chain["Datacenter"], chain["StartNode"]) == ("dc2", "resolver:web.default.default.dc2")
    assert chain["Targets"]["web.default.default.dc2"]["SNI"].startswith("web.default.dc2.internal.1111")


def test_a_clone_keeps_the_description_and_an_expanded_token_shows_its_rules(
    server: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    assert server.put("acl/policy", {"Name": "ledger", "Rules": 'key "ledger" { policy = "read" }'}).json
    assert server.put("acl/role", {"Name": "auditor", "Policies": [{"Name": "ledger"}]}).json
    token = server.put("acl/token", {"Description": "audit", "Roles": [{"Name": "auditor"}]}).json["AccessorID"]
    assert server.put(f"acl/token/{token}/clone", {"Description": ""}).json["Description"] == "audit"
    assert server.get(f"acl/token/{token}?expanded=true").json["ResolvedByAgent"] == NODE
    assert server.cli("acl", "token", "read", f"-accessor-id={token}", "-expanded") == 0
    assert 'key "ledger"' in capsys.readouterr().out


def test_texts_that_clients_compare(server: Server) -> None:
    caller = "spiffe://11111111-2222-3333-4444-555555555555.consul/ns/default/dc/ny1/svc/web"
    decision = server.send("POST", "agent/connect/authorize", {"Target": "db", "ClientCertURI": caller}).json
    assert decision == {"Authorized": True, "Reason": "Default behavior configured by ACLs"}
    assert "cannot find peer" in server.send("POST", "operator/raft/transfer-leader").text
    assert "Consul Enterprise feature" in server.get("acl/tokens?partition=other").text
    for path in ("namespace", "partition", "operator/license", "operator/area"):
        response = server.put(path, {})
        assert (response.status, response.text) == (404, "Invalid URL path: not a recognized HTTP API endpoint")
        assert "Consul Enterprise feature" in response.warning
