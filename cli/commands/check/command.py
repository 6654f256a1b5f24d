"""``lictor check``: prints one line per check, with a hint for each failure."""

import os
import socket
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from cli.api.client import API_FLAGS, Api
from cli.api.connection import setting
from cli.api.host_defaults import default_token_file
from cli.api.outage import explain
from cli.commands.check import cluster, host
from cli.commands.check.diagnosis import diagnosed
from cli.commands.check.dns import check_dns, check_dns_over_tcp
from cli.commands.check.finding import FAILED, OK, SKIPPED, WARNING, Finding, within_limits
from cli.commands.check.transparent import transparent_proxy
from cli.commands.observe.overview import mesh_status
from cli.errors import EXIT_FAILED, EXIT_NO_AGENT, NoAgent, Rejected, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import Styled, echo, one_line, print_json
from node.api.client.subject import Read
from node.config.file import load_config
from node.config.node_name import short_hostname
from node.config.placement import load_placed
from node.config.settings import ANY_ADDRESS, ClusterConfig, NodeConfig
from node.config.state_ownership import load_config_of
from node.host.directory import StateDirectory
from node.host.pipes import rereadable
from node.version import LICTOR_VERSION
from raftstate.clock import utc_now
from raftstate.model.reason_codes import PERMISSION_DENIED
from raftstate.model.values.address import LOOPBACK
lazy from node.api.client.results import AgentSelf, MemberRow

_STYLES = {OK: "green", WARNING: "yellow", FAILED: "red", SKIPPED: "dim"}


commands = Commands()


@commands.add(
    "check",
    Flag("config", "also check the host against this cluster.toml", "FILE"),
    Flag("node", "this host's node in the file (default: the hostname)", "NAME"),
    Flag("json", "print the findings as JSON", switch=True),
    *API_FLAGS,
    example="-config cluster.toml -node server-1",
)
def check(args: Args) -> int:
    """Check this host and the cluster, with one line per check and a hint for each failure.

    Before installation, without an agent, it checks the host, its ports, and connectivity to the servers in the
    file. With an agent, it also checks the whole cluster. Exit codes: 0 if nothing failed; 1 if something failed;
    3 if nothing failed but no agent is reachable.
    """
    config, node = _load_config(args)
    if node is not None and not setting(args, "http-addr") and node.http_port:
        args = args.with_values({"http-addr": node.http_endpoint})
    api = Api.of(args)
    api.require_own_datacenter()
    findings = []
    agent_reachable = True
    report = (lambda _: None) if args.boolean("json") else _print_finding
    for finding in _run_checks(args, api, config, node):
        findings.append(finding)
        report(finding)
        agent_reachable = agent_reachable and finding.name != NO_AGENT
    failures = sum(item.status == FAILED for item in findings)
    if failures:
        code = EXIT_FAILED
    elif agent_reachable:
        code = 0
    else:
        code = EXIT_NO_AGENT
    if args.boolean("json"):
        rows = [{"Name": item.name, "Status": item.status, "Text": item.text, "Hint": item.hint} for item in findings]
        print_json({"Status": code, "Findings": rows})
        return code
    counts = [f"{sum(item.status == status for item in findings)} {status}" for status in (OK, WARNING, FAILED)]
    echo(Styled(", ".join(counts), "bold"))
    return code


NO_AGENT = "no agent"
_PASS_TOKEN = "pass a token with read access: -token-file FILE"  # noqa: S105


def _load_config(args: Args) -> tuple[ClusterConfig | None, NodeConfig | None]:
    """Return the configuration and this host's node in it, or (None, None) without ``-config``."""
    if not args.given("config"):
        if args.given("node"):
            raise UsageError("lictor check: -node requires -config")
        return None, None
    name = args.text("node") or _own_name(load_config(args.text("config")))
    config = load_config_of(args.text("config"), name)
    if not args.given("node") and name not in config.nodes:
        raise UsageError(f"lictor check: -node is missing: which of {', '.join(config.nodes)} is this host?")
    placed = load_placed(args.text("config"), name)
    return placed.cluster, placed.node


def _own_name(config: ClusterConfig) -> str:
    """Return the hostname, or its first part if that is what this host's node is called."""
    hostname = socket.gethostname()
    for name in (hostname, short_hostname(hostname)):
        if name in config.nodes or os.path.exists(config.data_dir / name):
            return name
    return hostname


def _print_finding(finding: Finding) -> None:
    style = _STYLES[finding.status]
    echo(Styled(finding.status.ljust(8), style), finding.name.ljust(13), one_line(finding.text))
    if finding.hint:
        echo(" " * 22, one_line(finding.hint))


def _run_checks(args: Args, api: Api, config: ClusterConfig | None, node: NodeConfig | None) -> Iterator[Finding]:
    if config is not None:
        yield from host.cluster_file(config)
    is_running = False
    try:
        agent_self = api.agent.info().fetch()
    except NoAgent as error:
        agent_self = None
        finding = Finding(NO_AGENT, SKIPPED, str(error), "this is expected before installation")
        yield _explained(finding, error, args, node)
    except UserFacingError as error:
        agent_self = None
        text = str(error)
        status = FAILED
        if isinstance(error, Rejected) and error.status == 403:
            if error.reason == PERMISSION_DENIED and _is_host_token(api):  # a client has no better one
                status = SKIPPED
            is_running = node is not None and _is_api_of(api, node)
            text = f"the agent at {api.address} is running, but the remaining checks need a token: {error}"
        finding = Finding("agent", status, text, "pass a token with agent:read: -token-file FILE")
        yield _explained(finding, error, args, node)
    is_local = agent_self is None or _is_local(api)
    if is_local:
        yield host.open_files(agent_self["DebugConfig"].get("OpenFilesMax") if agent_self is not None else None)
        yield host.clock()
        services = config.workloads.services if config is not None else ()
        yield from transparent_proxy(required=any(service.transparent for service in services))
        yield from _check_node(config, node, agent_self, is_running=is_running)
    if agent_self is not None:
        yield cluster.agent(agent_self, LICTOR_VERSION)
        if certificate_error := agent_self["DebugConfig"].get("CertificateError"):
            text, _, hint = certificate_error.partition(": ")
            yield Finding("agent", WARNING, text, hint)
        yield from _check_cluster(api, agent_self, is_local=is_local)
        if is_local and (port := agent_self["DebugConfig"]["DNSPort"]):
            address = _dns_address(agent_self, node)
            yield check_dns(port, address, has_acls=agent_self["DebugConfig"].get("ACLsEnabled", False))
            yield from filter(None, [check_dns_over_tcp(port, address)])


def _dns_address(agent_self: AgentSelf, node: NodeConfig | None) -> str:
    """Return the address at which the agent says that it serves DNS."""
    address = node.dns_address if node is not None else LOOPBACK
    if urls := agent_self["DebugConfig"].get("DNSAddrs"):
        address = urlsplit(urls[0]).hostname or address
    return ANY_ADDRESS.get(address, address)


def _explained(finding: Finding, error: UserFacingError, args: Args, node: NodeConfig | None) -> Finding:
    """Replace the error of a request with its cause, if that is known."""
    directories = [StateDirectory(node.data_dir).process_records] if node is not None else []
    if (failure := explain(error, args, *directories)) is None:
        return finding
    return Finding(finding.name, FAILED if finding.status == FAILED else WARNING, failure.text, failure.remedy)


def _is_host_token(api: Api) -> bool:
    """Whether the token is the one that this host's commands use by default."""
    file = default_token_file(api.address)
    return bool(file) and rereadable(file).read_text().strip() == api.token


def _is_local(api: Api) -> bool:
    endpoint = api.endpoint
    return endpoint.scheme == "unix" or endpoint.host in ("localhost", "::1") or endpoint.host.startswith("127.")


def _is_api_of(api: Api, node: NodeConfig) -> bool:
    """Return whether the address is one of this node's API listeners, and not another agent's."""
    endpoint = api.endpoint
    is_own_host = _is_local(api) or endpoint.host in (node.http_address, node.advertise_address)
    return endpoint.scheme == "unix" or (is_own_host and endpoint.port in (node.http_port, node.https_port))


def _check_node(
    config: ClusterConfig | None, node: NodeConfig | None, agent_self: AgentSelf | None, *, is_running: bool
) -> Iterator[Finding]:
    """Check this host's node. ``is_running``: its agent responded, but rejected the request for ``agent_self``."""
    if agent_self is not None:
        debug = agent_self["DebugConfig"]
        if debug.get("DataDir"):
            yield host.disk(Path(debug["DataDir"]), is_server=bool(debug["ServerMode"]))
    elif node is not None:
        yield host.disk(node.data_dir, is_server=node.is_server)
    if config is None or node is None:
        return
    yield host.certificates(config, node, utc_now())
    if node.https_port:
        yield host.https_certificate(node, utc_now())
    if agent_self is None:
        if is_running:
            yield Finding("ports", SKIPPED, f"the agent of {node.name} is already running")
        else:
            yield from host.ports(node)
        others = [
            (server.name, server.advertise_address, server.rpc_port)
            for server in config.servers()
            if server is not node
        ]
        yield from host.servers(others, may_be_down=True)


def _replaced_servers(api: Api) -> set[str]:
    try:
        voters = api.raft.voters().fetch()
        return cluster.replaced_servers(api.catalog.service("consul", {"stale": ""}).fetch(), voters)
    except UserFacingError:
        return set()


def _check_cluster(api: Api, agent_self: AgentSelf, *, is_local: bool) -> Iterator[Finding]:
    now = utc_now()
    members: list[MemberRow] = []

    def agents(rows: list[MemberRow]) -> Iterable[Finding]:
        members.extend(rows)
        if all(row["Status"] == cluster.ALIVE for row in rows):
            return cluster.members(rows)
        return cluster.members(rows, _replaced_servers(api))

    def defaults(in_effect: list[str]) -> Iterable[Finding]:
        return cluster.defaults(in_effect, api.config.entries("mesh").fetch() or ())

    status = mesh_status(api)
    problems = status.get("Troubles", ())
    is_leaderless = any(problem["Cause"] == "quorum" for problem in problems)
    if is_leaderless:  # each query would wait for a leader
        api = api.copy_with(wait_s=min(api.wait_s, 1.0))
    checks = {
        "agents": _query("agents", api.agent.members(), agents),
        "nodes": _query("nodes", api.health.checks("warning"), cluster.warnings),
        "raft": _query("raft", api.raft.health(), cluster.raft, accepted=(429,)),
        "authority": _query("authority", api.ca.roots(), lambda response: [cluster.roots(response, now)]),
        "defaults": _query("defaults", api.operator.new_defaults(), defaults),
        "sidecars": _query("sidecars", api.mesh.traffic(), partial(cluster.sidecars, now=now)),
        "processes": cluster.processes(status),
        "names": iter(()),
    }
    if is_leaderless:
        for name in ("nodes", "defaults", "sidecars"):
            checks[name] = iter([Finding(name, SKIPPED, "unknown without a leader")])
    for name, measured in checks.items():
        yield from diagnosed(name, measured, problems)
    if not is_local:
        return
    name = agent_self["DebugConfig"]["NodeName"]
    servers = [
        (member["Name"], member["Addr"], member["Port"])
        for member in members
        if member["Name"] != name and member["Tags"].get("role") == "consul" and member["Status"] == cluster.ALIVE
    ]
    yield from host.servers(servers, may_be_down=False)
    yield from _query("sidecar ports", api.mesh.port_probes(), cluster.incoming)


def _query[T](
    name: str, read: Read[T], evaluate: Callable[[T], Iterable[Finding]], accepted: tuple[int, ...] = ()
) -> Iterator[Finding]:
    """Query the agent and evaluate the response. A request that is rejected or fails is a finding too."""
    try:
        response = read.send(accepted=accepted)
        limit = "ACLs hide some of the results" if response.is_filtered else ""
        yield from within_limits(evaluate(response.json()), limit, _PASS_TOKEN)
    except Rejected as error:
        status = FAILED if error.status in (500, 502) else SKIPPED
        yield Finding(name, status, str(error), _PASS_TOKEN if error.status == 403 else "")
    except UserFacingError as error:
        yield Finding(name, FAILED, str(error))
