"""``/v1/agent``: information about the agent, cluster membership, and leaving the cluster."""

import asyncio
import resource
import shlex
import shutil
import time
from contextlib import suppress

from aiohttp import web
from msgspec.structs import replace

from node.api.http.endpoints.agent_stats import stats_of
from node.api.http.endpoints.liveness import judged_members
from node.api.http.reads.reading import filtered
from node.api.http.requests.context import AGENT_READ, AGENT_WRITE, FILTER, OPERATOR_WRITE, Context, Routes, by_path
from node.api.http.requests.errors import HttpError, NotFound, NotSupported
from node.api.http.requests.options import path_part, read_options
from node.api.http.requests.permit import may_read, operates_host, require_permissions
from node.api.http.responses.agent import (
    ALIVE,
    FAILED,
    UNKNOWN,
    AgentHost,
    AgentSelf,
    AgentVersion,
    Coordinate,
    MemberRow,
)
from node.api.http.responses.respond import empty, filtered_by_acls, json_response
from node.api.http.responses.wan_members import wan_members
from node.api.http.writes.writing import body_as, request_id, write
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.permissions import Permission
from node.backend.fairness.subtasks import gather
from node.backend.protocol.declarations import OperatorRpc, call_operator
from node.backend.protocol.operator_rpcs import (
    GetFederation,
    GetRaftConfiguration,
    GetRaftStatus,
    JoinWan,
    LeaderAddress,
    RemoveDatacenter,
)
from node.backend.protocol.replication_rpcs import PRIMARY, GetReplicationStatus
from node.config.reload import Changes
from node.config.token_kinds import TOKEN_KINDS, token_kind
from node.errors import NodeError
from node.observability.liveness.roster import LOOKUP_TIMEOUT_S, Roster, read_roster
from node.observability.liveness.verdict import NodeState
from node.version import CONSUL_BUILD_DATE, CONSUL_VERSION, ENVOY_VERSIONS
from raftstate.acl import READ, WRITE
from raftstate.model.rows.catalog import SERF_HEALTH, VERSION_META, Check, Node, is_agent_down
from raftstate.model.values.address import host_port, partition_address
from raftstate.model.values.input_warnings import warn
from raftstate.model.wire import Wire
from raftstate.state import commands

routes = Routes("agent", read=AGENT_READ, write=AGENT_WRITE)

FORCE_LEAVE_WAIT_S_MAX = 8.0
STILL_MEMBER_HEADER = "X-Lictor-Still-Member"
KNOWN_LEADER_HEADER = "X-Lictor-Known-Leader"
"""This agent's own view, which follows an election by up to one heartbeat. ``status/leader`` asks a server."""
SERF_PORT = 8301
_STATUSES = {NodeState.ALIVE: ALIVE, NodeState.FAILED: FAILED, NodeState.UNKNOWN: UNKNOWN}


async def try_operator[A](ctx: Context, rpc: OperatorRpc[A]) -> A | None:
    """Run an RPC with a short timeout. Return None if it fails or times out."""
    with suppress(NodeError, TimeoutError):
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            return await call_operator(ctx.backend, rpc)
    return None


def _member(ctx: Context, node: Node, status: int, roster: Roster, *, wan: bool = False) -> MemberRow:
    server_address = roster.servers.get(node.node, "")
    host, port = partition_address(server_address, has_port=True)
    if wan and (wan_address := node.tagged_addresses.get("wan", node.address)) != node.address:
        host = wan_address
    tags = {
        "role": "consul" if server_address else "node",
        "dc": node.datacenter,
        "segment": "",
        "id": node.id,
        "build": f"{CONSUL_VERSION}:lictor",
        "vsn": "2",
        "acls": "0" if ctx.access is None else "1",
    }
    if server_address:
        tags |= {"port": port, "raft_vsn": "3"}
    if ctx.agent.options.bootstrap and node.node == ctx.agent.options.node:
        tags["bootstrap"] = "1"
    if version := node.meta.get(VERSION_META):
        tags["lictor"] = version
    if warnings := roster.warnings.get(node.node):
        tags["warning"] = "; ".join(warnings)
    return MemberRow(
        name=node.node,
        addr=host.strip("[]") or node.address,
        port=int(port) if port else SERF_PORT,
        tags=tags,
        status=status,
    )


@routes.add("GET", "/v1/agent/self", response=AgentSelf)
async def self_(ctx: Context, request: web.Request) -> web.StreamResponse:
    """This agent's configuration and membership information."""
    options = ctx.agent.options
    leader, roster, replication = await gather(
        try_operator(ctx, LeaderAddress()), read_roster(ctx.backend), try_operator(ctx, GetReplicationStatus())
    )
    primary = options.datacenter
    if replication is not None and replication["State"] != PRIMARY:
        primary = replication["PrimaryDatacenter"]
    member = _member(ctx, ctx.agent.node_row(), ALIVE, roster)
    raft = await try_operator(ctx, GetRaftStatus()) if options.is_server else None
    federated = await try_operator(ctx, GetFederation()) if options.is_server else None
    datacenters = 1 + (len(federated["Links"]) if federated else 0)
    servers = len(roster.servers.keys() & {options.node, *roster.nodes})
    body: AgentSelf = {
        "Config": {
            "Datacenter": options.datacenter,
            "PrimaryDatacenter": primary,
            "NodeName": options.node,
            "NodeID": ctx.agent.node_id,
            "Revision": "lictor",
            "Server": options.is_server,
            "Version": CONSUL_VERSION,
            "BuildDate": CONSUL_BUILD_DATE,
        },
        "DebugConfig": {
            "Datacenter": options.datacenter,
            "NodeName": options.node,
            "ServerMode": options.is_server,
            "ConnectEnabled": True,
            "EnableDebug": False,
            "DefaultIntentionPolicy": "allow" if options.default_allow else "deny",
            "LictorVersion": ctx.options.lictor_version,
            "HTTPPort": options.http_port,
            "ACLsEnabled": ctx.access is not None,
            "DNSPort": options.dns_port,
            "DNSAddrs": [
                f"{protocol}://{host_port(address, options.dns_port)}"
                for address in options.dns_addresses
                for protocol in ("tcp", "udp")
            ],
            "DNSDomain": f"{options.dns_domain.rstrip('.')}.",
            "DNSAltDomain": options.dns_alt_domain,
            "DNSRecursors": list(options.dns_recursors),
            "DataDir": str(options.data_dir),
            "GRPCPort": options.grpc_port,
            "GRPCTLSPort": options.grpc_tls_port or -1,
            "AdvertiseAddrLAN": member.addr,
            "Logging": {"LogLevel": options.log_level},
            "Telemetry": {"MetricsPrefix": "consul"},
            "SerfAdvertiseAddrLAN": f"tcp://{host_port(member.addr, member.port)}",
            "SerfPortLAN": options.join_port,
            "OpenFilesMax": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
            "CertificateError": ctx.agent.certificate_error(),
        },
        "Coord": Coordinate(),
        "Member": member,
        "Stats": stats_of(ctx, leader or "", raft, servers, datacenters),
        "Meta": dict(ctx.agent.node_row().meta),
        "xDS": {
            "SupportedProxies": {"envoy": list(ENVOY_VERSIONS) if options.grpc_port or options.grpc_tls_port else []},
            "Port": options.grpc_port,
            "Ports": {"Plaintext": options.grpc_port, "TLS": options.grpc_tls_port},
        },
    }
    if options.grpc_tls_verifies_clients:
        body["xDS"]["VerifyIncoming"] = True
    return json_response(body, headers={KNOWN_LEADER_HEADER: str(ctx.backend.contact().known_leader).lower()})


def _host_permissions(ctx: Context, request: web.Request) -> tuple[Permission, ...]:
    return () if operates_host(request) else (Permission("operator", READ),)


@routes.add("GET", "/v1/agent/host", access=by_path(_host_permissions, unfiltered=True), response=AgentHost)
async def host(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Basic information about the host."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    data_dir = ctx.agent.options.data_dir
    disk = await asyncio.to_thread(shutil.disk_usage, data_dir)
    body: AgentHost = {
        "Memory": {"rssMax": usage.ru_maxrss * 1024},
        "CPU": [],
        "Host": {"hostname": ctx.agent.options.node},
        "Disk": {
            "path": str(data_dir),
            "total": disk.total,
            "free": disk.free,
            "used": disk.used,
            "usedPercent": 100 * disk.used / max(disk.used + disk.free, 1),
        },
        "CollectionTime": time.time_ns(),
        "Errors": None,
    }
    return json_response(body)


@routes.add("GET", "/v1/agent/version", access=FILTER, response=AgentVersion)
async def version(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The version of the API. That of Lictor is empty without ``agent:read``."""
    is_shown = may_read(request, "agent", ctx.agent.options.node) or operates_host(request)
    return json_response(
        {
            "SHA": "lictor",
            "BuildDate": CONSUL_BUILD_DATE,
            "HumanVersion": CONSUL_VERSION,
            "FIPS": "",
            "Lictor": ctx.options.lictor_version if is_shown else "",
        },
    )


@routes.add("GET", "/v1/agent/members", access=FILTER, response=list[MemberRow])
async def members_(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Every node with an agent; with ``?wan=1`` the servers of all datacenters, as ``NODE.DATACENTER``."""
    options = read_options(request.query, request.headers)
    wan = bool(request.query.get("wan"))
    roster, verdict = await judged_members(ctx)
    if verdict.outage:
        roster.warnings.setdefault(verdict.observer, []).append(f"this agent knows of no leader: {verdict.outage}")
    # As in Consul, an agent lists itself as alive.
    verdict = replace(verdict, failed=verdict.failed - {verdict.observer})
    visible_members = [
        _member(ctx, node, _STATUSES[verdict.state_of(name)], roster, wan=wan) for name, node in roster.nodes.items()
    ]
    hidden = roster.is_filtered
    if wan:
        servers = (item for item in visible_members if item.tags["role"] == "consul")
        visible_members = [
            replace(server, name=f"{server.name}.{ctx.agent.options.datacenter}") for server in servers
        ]
        if (federated := await try_operator(ctx, GetFederation())) is None:
            warn("cannot get the federation status from the servers, so other datacenters are not listed")
        others = [item for link in (federated["Links"] if federated else ()) for item in wan_members(link)]
        visible_members += [member for node, member in others if ctx.may_read("node", node)]
        hidden = hidden or not all(ctx.may_read("node", node) for node, _ in others)
    return json_response(await filtered(visible_members, options, MemberRow), headers=filtered_by_acls(hidden))


@routes.add("PUT", "/v1/agent/reload")
async def reload(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Reload the configuration file, and sync the local registrations with the catalog.

    The response is empty, as in Consul. Two headers list the changed keys: those applied, and those that need a
    restart.
    """
    changes = await ctx.options.on_reload() if ctx.options.on_reload is not None else Changes((), ())
    ctx.agent.sync.compare_now()
    changed_keys = {"X-Lictor-Applied": changes.applied, "X-Lictor-Need-Restart": changes.need_restart}
    return empty({header: ", ".join(keys) for header, keys in changed_keys.items()})


@routes.add("PUT", "/v1/agent/leave")
async def leave(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Gracefully leave the cluster and shut down the agent.

    The response is empty, as in Consul. If a server remains a Raft member, a header gives the reason.
    """
    if ctx.options.on_leave is None:
        raise NotSupported("Leaving on request", "stop the process with SIGTERM")
    reason = await ctx.agent.leave()
    asyncio.get_running_loop().call_later(0.1, ctx.options.on_leave)
    return empty({STILL_MEMBER_HEADER: ascii(reason)[1:-1]} if reason else None)


class JoinBody(Wire, frozen=True):
    """``PUT /v1/agent/join/:address?wan=1``. Without a token, both datacenters must share a key."""

    join_token: str = ""
    readmit: bool = False
    primary: str = ""


def _is_wan(request: web.Request) -> bool:
    return request.query.get("wan", "0").lower() not in ("0", "false")


@routes.add("PUT", "/v1/agent/join/{address:.*}", body=JoinBody)
async def join(ctx: Context, request: web.Request) -> web.StreamResponse:
    """With ``?wan=1``, federate with the datacenter of a server.

    Without ``?wan=1``, the agent also looks for its own cluster's servers at this address whenever it has no leader.
    """
    address = path_part(request, "address", "address")
    body = await body_as(ctx, request, JoinBody, optional=True)
    if not _is_wan(request):
        if body.join_token:
            raise HttpError(400, "JoinToken needs ?wan=1: a host joins with its token when its agent starts")
        if body.readmit or body.primary:
            raise HttpError(400, "Readmit and Primary need ?wan=1")
        ctx.options.on_join(address)
        return empty()
    if not ctx.agent.options.is_server:
        raise HttpError(500, "Must be a server to join WAN cluster: point -http-addr at a server")
    if body != JoinBody():  # each field decides which clusters are trusted, or whose ACLs apply
        require_permissions(request, Permission("operator", WRITE))
    rpc = JoinWan(address, body.join_token, body.readmit, body.primary)
    return empty({"X-Lictor-Datacenter": await call_operator(ctx.unfiltered, rpc)})


@routes.add("PUT", "/v1/agent/force-leave/{node:.*}", access=OPERATOR_WRITE)
async def force_leave(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Remove a failed node from the catalog; with ``?wan=1``, remove a datacenter from the federation.

    As in Consul, a node whose agent is running stays a member. The response then has a warning.
    """
    name = request.match_info["node"]
    if _is_wan(request):
        removal = await call_operator(ctx.backend, RemoveDatacenter(path_part(request, "node", "datacenter")))
        remains = {} if removal["Removed"] else {STILL_MEMBER_HEADER: "the datacenter has other servers"}
        return empty({"X-Lictor-Datacenter": removal["Datacenter"], **remains})
    catalog = await ctx.backend.query("catalog.node", {"node": name})
    if catalog.raw is None:
        raise HttpError(500, f"agent: No node found with name '{name}'")
    if name == ctx.agent.options.node or await _stays_alive(ctx, name):
        if request_id(request):  # Lictor's CLI, for which this is an error
            raise HttpError(500, f"node {name!r} is alive: stop its agent first")
        warn(f"node {name!r} is alive and stays a member: run `lictor leave` on it, or stop its agent first")
        return empty({STILL_MEMBER_HEADER: "its agent is running"})
    await write(ctx, request, commands.DeregisterNode(node=name))
    if any(row["Node"] == name for row in (await call_operator(ctx.unfiltered, GetRaftConfiguration()))["Servers"]):
        warn(f"{name} still counts towards the Raft quorum: lictor operator raft remove-peer -id {shlex.quote(name)}")
    return empty()


async def _stays_alive(ctx: Context, name: str) -> bool:
    """Whether a node's agent keeps sending heartbeats. This waits, because an agent that just stopped looks alive."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + min(ctx.options.node_ttl_s + 1, FORCE_LEAVE_WAIT_S_MAX)
    index = 0
    while (wait_s := deadline - loop.time()) > 0:
        result = await ctx.unfiltered.query("health.node", {"node": name}, min_index=index, wait_s=wait_s)
        checks = result.decode(list[Check])
        index = result.index
        if not any(row.check_id == SERF_HEALTH and not is_agent_down(row) for row in checks):
            return False
    return True


class TokenBody(Wire, frozen=True):
    """``PUT /v1/agent/token/:kind``."""

    token: str = ""


@routes.add("PUT", "/v1/agent/token/{kind}", body=TokenBody)
async def token(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Set the agent's ``default`` or ``dns`` token, used when a request has none; an empty token clears it."""
    if ctx.access is None:
        raise HttpError(401, "ACL support disabled")
    body = await body_as(ctx, request, TokenBody)
    kind = request.match_info["kind"]
    if body.token and token_kind(kind) == AgentTokens.RECOVERY:
        warn(AgentTokens.RECOVERY_WARNING)
    try:
        await asyncio.to_thread(ctx.access.agent_tokens.set, kind, body.token)
    except KeyError:
        raise NotFound(f"Token {kind[:40]!r} is unknown; known: {', '.join(TOKEN_KINDS)}") from None
    ctx.agent.sidecar_tokens.recheck()
    return empty()
