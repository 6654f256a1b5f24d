"""Starts a Lictor server beside this host's Consul server, for ``lictor migrate start``."""

import time
from typing import NamedTuple

from msgspec.structs import replace

from cli.api.client import Api
from cli.commands.agent.consul import config_messages
from cli.commands.migrate.check import has_mesh
from cli.commands.migrate.units import lictor_host, settings
from cli.commands.migrate.units.consul_host import ConsulHost, api_of
from cli.commands.migrate.units.settings import PORT_OFFSET
from cli.errors import CliError, UserFacingError
from cli.terminal.output import note, one_line
from node.api.client.tls_settings import TlsSettings
from node.config.settings import is_loopback
from node.host.addresses import connection_error
from node.host.directory import DATA_DIR
from node.host.host_tokens import MANAGEMENT, save_tokens
from node.host.paths import exists
from node.host.systemctl import systemctl
from node.host.units import AGENT_UNIT
from node.host.users import as_owner
from node.migration.units import connection_hold, lictor_units, shared_token
from node.migration.units.lictor_units import BESIDE_FILE, BESIDE_KEYS, FOLLOWER_UNIT
from node.migration.units.record import Endpoint, Record, save_record
from raftstate.model.rows.acl import MANAGEMENT_ID
from raftstate.model.values.address import host_port, split_host_port

PROBE_S = 2.0
PROBE_ROUNDS = 3


class Peer(NamedTuple):
    """One of Consul's servers, and the ports of the Lictor server beside it."""

    node: str
    address: str
    rpc_port: int
    join_port: int


def _server_overrides(host: ConsulHost, consul: Api, node: str) -> settings.Config:
    overrides = {"node_name": node, "ports": {"server": host.parsed.integer("ports.server", 8300) + PORT_OFFSET}}
    if not has_mesh(consul):
        return overrides
    cluster_id = consul.ca.roots().fetch()["TrustDomain"].removesuffix(".consul")
    return overrides | settings.nested("connect.ca_config.cluster_id", cluster_id)


def start_beside(host: ConsulHost, token: str) -> tuple[Record, list[Peer]]:
    """Install and start this host's server. Raises UserFacingError, NodeError."""
    if not host.parsed.boolean("server"):
        raise CliError(
            "this host runs a client agent: run lictor migrate start on the servers, then migrate host here"
        )
    lictor_host.require_unused()
    consul = api_of(host.local_api(), token or host.parsed.text("acl.tokens.initial_management"))
    has_acls = host.parsed.boolean("acl.enabled")
    if has_acls:
        _require_management(consul)
    agent = consul.agent.info().fetch()
    host = host.as_reported(agent["DebugConfig"])
    host = host.with_overrides(_server_overrides(host, consul, agent["Config"]["NodeName"]))
    for message in config_messages({}, list(host.warnings())):
        note(one_line(message))
    peers = _peers(host, consul)
    record = replace(
        host.record(),
        consul_servers=_endpoints(host, consul, peers),
        server_overrides=host.added,
        beside_flags=_beside_flags(host),
    )
    connection_hold.require_permission(record.api_ports, advice="The handover needs that")
    secret = shared_token.ensure_in_consul(consul) if has_acls else ""
    save_record(record)
    lictor_host.install(host)
    lictor_host.mark_as_set_up(record)
    with as_owner(DATA_DIR):
        save_tokens(DATA_DIR, {MANAGEMENT: secret} if has_acls else {})
    _start_units(host, record, peers, secret)
    return record, peers


def _beside_flags(host: ConsulHost) -> tuple[str, ...]:
    """The server has no HTTPS port yet, but presents that certificate to Consul when it forwards a request."""
    node = host.translated().tables["node"]
    keys = BESIDE_KEYS if host.https_file("cert_file") and node.get("https_port") else ()
    return "-config-file", str(BESIDE_FILE), *(f"-set=node.{key}={node[key]}" for key in keys)


def _start_units(host: ConsulHost, record: Record, peers: list[Peer], secret: str) -> None:
    addresses = [host_port(peer.address, peer.join_port) for peer in peers]
    before = BESIDE_FILE.read_bytes() if exists(BESIDE_FILE) else b""
    config = settings.beside_consul(host.lictor_config, peers[0].join_port, addresses, secret)
    lictor_host.write_config(BESIDE_FILE, config)
    lictor_units.set_agent_flags(record.beside_flags)
    if BESIDE_FILE.read_bytes() != before:
        systemctl("try-restart", AGENT_UNIT)
    systemctl("enable", "--now", AGENT_UNIT, FOLLOWER_UNIT)


def _require_management(consul: Api) -> None:
    token = consul.acl.own_token().find(absent=(403,))
    links = token.get("Policies") if token else None
    if all(link["ID"] != MANAGEMENT_ID for link in links or ()):
        raise CliError("this needs a management token of Consul: pass one with -token-file or CONSUL_HTTP_TOKEN")


def _peers(host: ConsulHost, consul: Api) -> list[Peer]:
    join_port = host.parsed.integer("ports.serf_lan", 8301) + PORT_OFFSET
    peers = []
    for server in consul.raft.configuration().fetch()["Servers"]:
        address, rpc_port = split_host_port(server["Address"])
        peers.append(Peer(server["Node"], address, rpc_port + PORT_OFFSET, join_port))
    return sorted(peers)


def _endpoints(host: ConsulHost, consul: Api, peers: list[Peer]) -> tuple[Endpoint, ...]:
    """Return how every host reaches the API of Consul's servers."""
    scheme, port, tls_choices = _exposed_api(host)
    problem = ""
    for tls in tls_choices:
        endpoints = tuple(Endpoint(f"{scheme}://{host_port(peer.address, port)}", tls) for peer in peers)
        try:
            for endpoint in endpoints:
                api_of(endpoint, consul.token).raft.leader().send()
        except UserFacingError as error:
            problem = problem or one_line(error)
        else:
            return endpoints
    raise CliError(
        f"the migration needs the API of each Consul server, so start or remove any that is down: {problem}"
    )


def _exposed_api(host: ConsulHost) -> tuple[str, int, list[TlsSettings]]:
    """Return the scheme, the port, and the TLS settings to try. It is HTTPS if all hosts can use that."""
    node = host.translated().tables["node"]
    parsed = host.parsed
    needs_certificate = parsed.boolean(parsed.tls_key("verify_incoming"))
    has_https = node.get("https_port") and not is_loopback(node["https_address"])
    if has_https and not (needs_certificate and parsed.boolean("auto_encrypt.allow_tls")):
        pair = (host.https_file("cert_file"), host.https_file("key_file")) if needs_certificate else ("", "")
        tls = TlsSettings(host.https_file("ca_file"), host.https_file("ca_path"), *pair)
        name = f"server.{parsed.text('datacenter', 'dc1')}.{parsed.text('domain', 'consul').rstrip('.')}"
        return "https", node["https_port"], [tls._replace(server_name=name), tls]
    if node.get("http_port") and not all(
        map(is_loopback, (node["http_address"], *node.get("http_more_addresses", ())))
    ):
        note("Warning: until the handover, tokens and keys cross the network to Consul's servers in plain HTTP")
        return "http", node["http_port"], [TlsSettings()]
    raise CliError(
        "until the handover, Lictor's hosts need the API of Consul's servers. Set client_addr or addresses.https on "
        "each, and restart them one at a time. With auto_encrypt, HTTPS must not require client certificates"
    )


def missing_peers(peers: list[Peer]) -> list[Peer]:
    """Return the servers beside which no Lictor server responds. One closes its ports for a moment when it joins."""
    for _ in range(PROBE_ROUNDS):
        peers = [peer for peer in peers if connection_error(peer.address, peer.join_port, PROBE_S)]
        if peers:
            time.sleep(PROBE_S)
    return peers
