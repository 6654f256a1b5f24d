"""Starts a Lictor server beside this host's Consul server, for ``lictor migrate start``."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from cli.client import Api
from cli.commands.agent.consul import config_messages
from cli.commands.migrate import connection_hold
from cli.commands.migrate.check import has_mesh
from cli.commands.migrate.units import lictor_host, settings
from cli.commands.migrate.units.consul_host import ConsulHost
from cli.commands.migrate.units.record import ETC, Endpoint, Record, save_record
from cli.commands.migrate.units.settings import PORT_OFFSET
from cli.commands.migrate.units.systemctl import systemctl
from cli.commands.setup.directory import as_owner
from cli.commands.setup.units import AGENT_UNIT
from cli.errors import CliError, Rejected, UserFacingError
from cli.host_defaults import DATA_DIR
from cli.output import note, one_line
from node.api_client.tls_settings import TlsSettings
from node.host.host_tokens import MANAGEMENT, read_token, save_tokens
from node.migration.mirror.trust import ROOTS_PATH
from raftstate.model.acl import MANAGEMENT_ID
from raftstate.model.address import host_port, split_host_port

FOLLOWER_UNIT = "lictor-migrate"
BESIDE_FILE = ETC / "beside-consul.json"
BESIDE_FLAGS = ("-config-file", str(BESIDE_FILE))
SHARED_TOKEN_ID = "6c696374-6f72-4d69-8772-6174696f6e00"  # noqa: S105 - an accessor ID
"""The management token that Lictor's servers share until the handover. It is valid on both sides."""
PROBE_S = 2.0
PROBE_ROUNDS = 3


class Peer(NamedTuple):
    """One of Consul's servers, and the ports of the Lictor server beside it."""

    node: str
    address: str
    rpc_port: int
    join_port: int


def own_api() -> Api:
    """Return this host's server, with the host's management token."""
    with as_owner(DATA_DIR):
        return Api(f"unix://{lictor_host.FILES.socket}", token=read_token(DATA_DIR, MANAGEMENT))


def _server_overrides(host: ConsulHost, consul: Api) -> settings.Config:
    node = consul.get("/v1/agent/self").json()["Config"]["NodeName"]
    overrides = {"node_name": node, "ports": {"server": host.parsed.integer("ports.server", 8300) + PORT_OFFSET}}
    if not has_mesh(consul):
        return overrides
    cluster_id = consul.get(ROOTS_PATH).json()["TrustDomain"].removesuffix(".consul")
    return overrides | settings.nested("connect.ca_config.cluster_id", cluster_id)


def start_beside(host: ConsulHost, token: str) -> tuple[Record, list[Peer]]:
    """Install and start this host's server. Raises UserFacingError, NodeError."""
    if not host.parsed.boolean("server"):
        raise CliError(
            "this host runs a client agent: run lictor migrate start on the servers, then migrate host here"
        )
    lictor_host.require_unused()
    consul = host.local_api().api(token or host.parsed.text("acl.tokens.initial_management"))
    has_acls = host.parsed.boolean("acl.enabled")
    if has_acls:
        _require_management(consul)
    overrides = _server_overrides(host, consul)
    host = host.with_overrides(overrides)
    for message in config_messages({}, host.translated().warnings):
        note(one_line(message))
    peers = _peers(host, consul)
    record = replace(host.record(), consul_servers=_endpoints(host, consul, peers), server_overrides=overrides)
    connection_hold.require_permission(record.api_ports, advice="The handover needs that")
    shared_token = _shared_token(consul) if has_acls else ""
    save_record(record)
    lictor_host.install(host)
    lictor_host.mark_as_set_up(record)
    with as_owner(DATA_DIR):
        save_tokens(DATA_DIR, {MANAGEMENT: shared_token} if has_acls else {})
    _start_units(host, peers, shared_token)
    return record, peers


def _start_units(host: ConsulHost, peers: list[Peer], shared_token: str) -> None:
    addresses = [host_port(peer.address, peer.join_port) for peer in peers]
    before = BESIDE_FILE.read_bytes() if BESIDE_FILE.exists() else b""
    config = settings.beside_consul(host.lictor_config, peers[0].join_port, addresses, shared_token)
    lictor_host.write_config(BESIDE_FILE, config)
    lictor_host.set_agent_flags(BESIDE_FLAGS)
    if BESIDE_FILE.read_bytes() != before:
        systemctl("try-restart", AGENT_UNIT)
    systemctl("enable", "--now", AGENT_UNIT, FOLLOWER_UNIT)


def _require_management(consul: Api) -> None:
    response = consul.get("/v1/acl/token/self", accepted=(403,))
    links = response.json().get("Policies") if response.status == 200 else None
    if all(link["ID"] != MANAGEMENT_ID for link in links or ()):
        raise CliError("this needs a management token of Consul: pass one with -token-file or CONSUL_HTTP_TOKEN")


def _shared_token(consul: Api) -> str:
    path = f"/v1/acl/token/{SHARED_TOKEN_ID}"
    if consul.get(path, {"consistent": ""}, accepted=(403, 404)).status != 200:
        token = {"AccessorID": SHARED_TOKEN_ID, "Description": "lictor migrate", "Policies": [{"ID": MANAGEMENT_ID}]}
        with suppress(Rejected):  # another server's host was faster
            consul.put("/v1/acl/token", token)
    return str(consul.get(path, {"consistent": ""}).json()["SecretID"])


def _peers(host: ConsulHost, consul: Api) -> list[Peer]:
    join_port = host.parsed.integer("ports.serf_lan", 8301) + PORT_OFFSET
    peers = []
    for server in consul.get("/v1/operator/raft/configuration").json()["Servers"]:
        address, rpc_port = split_host_port(server["Address"])
        peers.append(Peer(server["Node"], address, rpc_port + PORT_OFFSET, join_port))
    return sorted(peers)


def _endpoints(host: ConsulHost, consul: Api, peers: list[Peer]) -> tuple[Endpoint, ...]:
    """Return the most secure way in which every host can reach the API of Consul's servers."""
    problems = []
    for scheme, port, tls in _ways(host):
        endpoints = tuple(Endpoint(f"{scheme}://{host_port(peer.address, port)}", tls) for peer in peers)
        try:
            for endpoint in endpoints:
                endpoint.api(consul.token).get("/v1/status/leader")
        except UserFacingError as error:
            problems.append(one_line(error))
            continue
        if scheme == "http":
            note("Warning: until the handover, tokens and keys cross the network to Consul's servers in plain HTTP")
        return endpoints
    raise CliError(
        "until the handover, Lictor's hosts need the API of each Consul server at its advertised address. Start any "
        "server that is down, or remove it. Otherwise set client_addr or addresses.https on each, and restart them "
        f"one at a time. With auto_encrypt, HTTPS must not require client certificates. {'. '.join(problems[-1:])}"
    )


def _ways(host: ConsulHost) -> Iterator[tuple[str, int, TlsSettings]]:
    parsed = host.parsed
    lacks_client_certificates = parsed.boolean("auto_encrypt.allow_tls")
    needs_one = parsed.boolean(parsed.tls_key("verify_incoming"))
    if parsed.integer("ports.https") > 0 and not (needs_one and lacks_client_certificates):
        pair = (host.https_file("cert_file"), host.https_file("key_file")) if needs_one else ("", "")
        name = f"server.{parsed.text('datacenter', 'dc1')}.{parsed.text('domain', 'consul').rstrip('.')}"
        for server_name in (name, ""):
            yield (
                "https",
                parsed.integer("ports.https"),
                TlsSettings(host.https_file("ca_file"), "", *pair, server_name),
            )
    if parsed.integer("ports.http", 8500) > 0:
        yield "http", parsed.integer("ports.http", 8500), TlsSettings()


def missing_peers(peers: list[Peer]) -> list[Peer]:
    """Return the servers beside which no Lictor server responds. One closes its ports for a moment when it joins."""
    for _ in range(PROBE_ROUNDS):
        peers = [peer for peer in peers if not _listens(peer.address, peer.join_port)]
        if peers:
            time.sleep(PROBE_S)
    return peers


def _listens(address: str, port: int) -> bool:
    try:
        socket.create_connection((address, port), PROBE_S).close()
    except OSError:
        return False
    return True
