"""``lictor members``, ``status``, ``info``, ``reload``, ``join``, ``leave`` and ``force-leave``: the agent itself."""

from __future__ import annotations

import re
import socket
from email.message import Message
from typing import Any

from cli.client import API_FLAGS, FEDERATION_CHANGE_S, READ_FLAGS, Api, quote
from cli.commands.files import read_text
from cli.commands.overview import (
    HIDDEN_SIDECARS,
    NO_SIDECARS,
    is_healthy,
    mesh_status,
    older_agent_warning,
    print_datacenter_note,
    print_datacenters,
    print_peerings,
    status_lines,
)
from cli.commands.removed_hosts import warn_of_remaining_tokens
from cli.commands.rows import Columns, print_if_json, print_rows
from cli.errors import EXIT_FAILED, EXIT_NO_LEADER, EXIT_USAGE, CliError, Rejected, UsageError
from cli.flags import Args, Commands, Flag
from cli.member_versions import mixed_versions, version_of
from cli.output import Styled, as_text, called_as_consul, echo, note, one_line, print_json, print_table
from raftstate.model.address import host_port
from raftstate.model.clusters import describe_cluster

_COLUMNS: tuple[str, ...] = ("Node", "Address", "Status", "Type", "Build", "DC", "Version")
_CONSUL_COLUMNS = ("Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Partition", "Segment")
"""Scripts that call ``consul members`` select these columns by position."""
_STATES = {0: "none", 1: "alive", 2: "leaving", 3: "left", 4: "failed"}

commands = Commands()


@commands.add(
    "members",
    Flag("detailed", "show all tags of each member", switch=True),
    Flag("status", "only members whose status matches: alive, left, failed (exit code 2 if none does)", "REGEXP"),
    Flag("wan", "list the servers of all datacenters", switch=True),
    *READ_FLAGS,
    example="-status 'failed|left'",
)
def members(args: Args) -> int:
    """List the cluster's members: the nodes that run an agent.

    A server's address includes its RPC port. Client agents have none, because they connect to the servers.
    """
    try:
        pattern = re.compile(args.text("status", ".*"))
    except re.error as error:
        raise UsageError(f"lictor members: -status is not a regular expression: {error}") from None
    agents = Api.of(args).rows("/v1/agent/members", {"wan": "1"} if args.boolean("wan") else {})
    agents = [item for item in agents if pattern.search(_state(item))]
    if print_if_json(args, agents):
        return 0
    if not agents:
        return EXIT_USAGE  # as Consul does, for scripts
    agents.sort(key=lambda item: str(item["Name"]))
    if args.boolean("detailed"):
        rows = [(item["Name"], _address(item), _state(item), _tags(item.get("Tags") or {})) for item in agents]
        print_table(("Node", "Address", "Status", "Tags"), rows)
        return 0
    columns, to_row = _COLUMNS, _member_row
    if called_as_consul():
        columns, to_row = _CONSUL_COLUMNS, _consul_member_row
    print_table(columns, [to_row(item) for item in agents])
    for item in agents:
        if warning := (item.get("Tags") or {}).get("warning"):
            note(f"Warning: {item['Name']}: {warning}")
    if warning := mixed_versions(agents):
        note(f"Warning: {warning}")
    return 0


def _state(member: dict[str, Any]) -> str:
    return _STATES.get(member["Status"], str(member["Status"]))


def _address(member: dict[str, Any]) -> str:
    """Return a member's address. A client agent has no RPC port: the API reports 8301 only for Consul's clients."""
    host, tags = str(member["Addr"]), member.get("Tags") or {}
    is_placeholder = tags.get("role") == "node" and "waiting" not in tags and not called_as_consul()
    return host_port(host, member["Port"]) if member.get("Port") and not is_placeholder else host


def _tags(tags: dict[str, Any]) -> str:
    return ",".join(f"{name}={value}" for name, value in sorted(tags.items()))


def _member_row(member: dict[str, Any]) -> tuple[str, ...]:
    tags = member.get("Tags") or {}
    kind = "server" if tags.get("role") in ("consul", "server") else "client"
    build, datacenter = tags.get("build", "-"), tags.get("dc", "-")
    return member["Name"], _address(member), _state(member), kind, build, datacenter, version_of(member)


def _consul_member_row(member: dict[str, Any]) -> tuple[str, ...]:
    name, address, state, kind, build, datacenter, _version = _member_row(member)
    return name, address, state, kind, build.partition(":")[0], "2", datacenter, "default", "<all>"


@commands.add(
    "status",
    Flag("check", "exit with code 1 if anything is failing or cannot be verified", switch=True),
    Flag("all", "list every gateway, listener, route, certificate, upstream and service with its state", switch=True),
    *READ_FLAGS,
    example="-json",
)
def status(args: Args) -> int:
    """Show the Raft leader and peers, the cluster's problems (worst first), and the links to other datacenters."""
    api = Api.of(args)
    leader, peers = api.get("/v1/status/leader").json(), api.get("/v1/status/peers").json()
    wants_mesh = args.boolean("check") or args.boolean("all") or not called_as_consul()
    if not args.boolean("json"):
        echo(f"Leader: {leader or '(none)'}")
        echo(f"Peers:  {', '.join(peers)}")
    mesh = mesh_status(api, objects=args.boolean("all")) if wants_mesh else {}
    if args.boolean("json"):
        verdict = {"Healthy": is_healthy(mesh)} if wants_mesh else {}
        print_json({"Leader": leader, "Peers": peers} | mesh | verdict)
    elif wants_mesh:
        for line, colour in status_lines(mesh):
            echo(Styled(line, colour) if colour else line)
        if mesh.get("Troubles"):
            print_datacenter_note(api)
        if mesh.get("Datacenters"):
            echo()
            print_datacenters(mesh["Datacenters"])
        if mesh.get("Peerings"):
            echo()
            print_peerings(mesh["Peerings"])
        if rows := [(item["ID"], item["State"], one_line(item["Text"]) or "-") for item in mesh.get("Objects", ())]:
            print_table(("Object", "State", "Details"), rows)
    if wants_mesh and (warning := older_agent_warning(api, mesh)):
        note(warning)
    if not leader:
        return EXIT_NO_LEADER
    return EXIT_FAILED if args.boolean("check") and not is_healthy(mesh) else 0


def _is_healthy(sidecar: dict[str, Any]) -> bool:
    return sidecar["Ready"] and not sidecar["Trouble"] and sidecar["Configuration"] != "old"


_CONFIGURATION_STATES = {"present": Styled("present", "green"), "old": Styled("old", "yellow")}
"""``present`` means that a sidecar's configuration is up to date. Sidecars of older releases do not report this."""


def _relay_problem(sidecar: dict[str, Any]) -> str:
    """Return the clusters that a mesh gateway is cut off from."""
    clusters = ((sidecar.get("Observations") or {}).get("Relay") or {}).get("Clusters", ())
    return "; ".join(f"{describe_cluster(row['Cluster'])}: {row['Problem']}" for row in clusters if row["Problem"])


_SIDECAR_COLUMNS: Columns = {
    **{name: name for name in ("Service", "Instance", "Node")},
    "State": lambda sidecar: Styled("ready", "green") if sidecar["Ready"] else Styled("down", "red"),
    "Configuration": lambda sidecar: _CONFIGURATION_STATES.get(sidecar["Configuration"], "-"),
    "Intentions": "Intentions",
    "Certificate expires": lambda sidecar: sidecar["CertificateExpires"][:16].replace("T", " ") or "-",
    "Problem": lambda sidecar: sidecar["Trouble"] or _relay_problem(sidecar),
}


def _mark_older_agents(api: Api, sidecars: list[dict[str, Any]]) -> None:
    """If other clusters are linked, add a problem to the sidecars whose agent is too old to know about them."""
    # Only an older agent reports no connection state. An older server omits the field, and has no links.
    older = [item for item in sidecars if item.get("Connected", True) is None and not item["Trouble"]]
    status = mesh_status(api) if older else {}
    if status.get("Datacenters") or status.get("Peerings"):
        for item in older:
            item["Trouble"] = "cannot make or accept calls between clusters: its agent runs an older release"


@commands.add("sidecars", *READ_FLAGS, example="-json")
def sidecars(args: Args) -> None:
    """List the sidecars on all hosts, unhealthy ones first.

    The Configuration column shows whether the sidecar has applied the latest changes.
    """
    api = Api.of(args)
    response = api.get("/v1/mesh/traffic")
    rows: list[dict[str, Any]] = response.json()["Sidecars"]
    _mark_older_agents(api, rows)
    rows.sort(key=lambda item: (_is_healthy(item), item["Service"], item["Instance"]))
    print_rows(args, rows, _SIDECAR_COLUMNS, empty="No sidecar is visible." if response.is_filtered else NO_SIDECARS)
    if response.is_filtered:
        note(HIDDEN_SIDECARS)


@commands.add("info", *READ_FLAGS, example="-json")
def info(args: Args) -> None:
    """Show the agent's settings and statistics."""
    agent_self: dict[str, Any] = Api.of(args).get("/v1/agent/self").json()
    if print_if_json(args, agent_self):
        return
    config = agent_self.get("Config", {})
    for key in () if called_as_consul() else ("NodeName", "NodeID", "Datacenter", "Server", "Version"):
        echo(f"{key} = {as_text(config.get(key, '-'))}")
    for section, values in sorted((agent_self.get("Stats") or {}).items()):
        echo(f"{section}:")
        for key, value in sorted(values.items()):
            echo(f"\t{key} = {as_text(value)}")


@commands.add("reload", *API_FLAGS, example="-token-file operator.token")
def reload(args: Args) -> None:
    """Reload the agent's configuration."""
    headers = Api.of(args).put("/v1/agent/reload").headers
    echo(f"Configuration reloaded. Changed: {headers.get('X-Lictor-Applied') or 'nothing'}")
    if need_restart := headers.get("X-Lictor-Need-Restart"):
        echo(f"These changes need a restart of the agent: {need_restart}")


@commands.add("leave", *API_FLAGS, example="-wait 30s")
def leave(args: Args) -> None:
    """Deregister the agent's services, leave the cluster gracefully and shut down.

    A server also leaves Raft, unless that would cost the others their quorum. It rejoins when it is started again.
    """
    headers = Api.of(args).put("/v1/agent/leave").headers
    echo("Graceful leave complete")
    if reason := headers.get("X-Lictor-Still-Member"):
        note(
            f"Note: this server remains a Raft peer and counts as failed: {reason}. If it will not come back, run "
            "on another server: lictor operator raft remove-peer -id NAME"
        )


@commands.add(
    "force-leave",
    Flag("prune", "accepted for Consul compatibility; removed nodes are always pruned", switch=True),
    Flag("wan", "remove a datacenter from the federation; NODE is its name, or SERVER.DATACENTER", switch=True),
    *API_FLAGS,
    arguments="NODE",
    example="web-17",
)
def force_leave(args: Args) -> None:
    """Remove a node whose agent has failed, with its services and checks.

    If the node's agent is still running, stop it first. To also remove a failed server from Raft, run:
    lictor operator raft remove-peer -id NODE
    """
    name = args.positional[0]
    if args.boolean("wan"):
        response = Api.of(args).put(f"/v1/agent/force-leave/{quote(name)}", params={"wan": "1"})
        datacenter = _datacenter_of(response.headers)
        is_one_server = "X-Lictor-Still-Member" in response.headers
        echo(f"Removed from the federation: {name if is_one_server else f'datacenter {datacenter}'}")
        return
    params = {"prune": ""} if args.boolean("prune") else {}
    Api.of(args).put(f"/v1/agent/force-leave/{quote(name)}", params=params)
    echo(f"Removed from the cluster: {name}")
    warn_of_remaining_tokens(Api.of(args), name)


def _datacenter_of(headers: Message) -> str:
    """Return the datacenter that a WAN request affected. Older agents accept such requests without acting."""
    if "X-Lictor-Datacenter" not in headers:
        raise CliError("this agent runs a release without WAN federation: upgrade it")
    return str(headers["X-Lictor-Datacenter"])


def _join_wan(args: Args) -> None:
    """Join each address. As in Consul, it is an error only if none succeeds."""
    path = args.text("join-token-file")
    token = read_text(path).strip() if path else ""
    if path and not token:
        raise UsageError(f"lictor join: the -join-token-file {path} is empty")
    body = {"JoinToken": token, "Readmit": args.boolean("readmit"), "Primary": args.text("primary")}
    api, failures = Api.of(args), []
    for address in args.positional:
        try:
            response = api.put(f"/v1/agent/join/{quote(address)}", body, {"wan": "1"}, takes_s=FEDERATION_CHANGE_S)
        except Rejected as error:
            failures.append(f"cannot join {address}: {error}")
        else:
            note(f"{address} is in datacenter {_datacenter_of(response.headers)}.")
    if len(failures) == len(args.positional):
        raise CliError("\n".join(failures))
    for failure in failures:
        note(f"Warning: {failure}")
    echo(f"Successfully joined cluster by contacting {len(args.positional) - len(failures)} nodes.")


@commands.add(
    "join",
    Flag("wan", "federate this server's datacenter with that of the server at ADDRESS", switch=True),
    Flag("join-token-file", "with -wan: the other datacenter's join token, if the two share no key", "FILE"),
    Flag("readmit", "with -wan: keep the datacenters that only one side has removed", switch=True),
    Flag("primary", "with -wan: the primary datacenter to keep, if each side has its own", "NAME"),
    *API_FLAGS,
    arguments="ADDRESS…",
    example="10.0.0.11",
)
def join(args: Args) -> None:
    """Join a waiting agent to a cluster, or with -wan federate two datacenters.

    Agents normally join at startup, through the servers in their configuration. An agent that has the shared
    secret but no server address waits for this command. For scripts that run consul join, the command also
    succeeds if the addresses already belong to members.
    """
    if args.boolean("wan"):
        _join_wan(args)
        return
    if args.given("readmit") or args.given("primary"):
        raise UsageError("-readmit and -primary need -wan")
    if args.given("join-token-file"):
        raise UsageError(
            "-join-token-file needs -wan. A host joins with: lictor agent -join HOST:PORT -token-file FILE"
        )
    api = Api.of(args)
    # An agent that is still waiting to join a cluster lists only itself, with this tag.
    members = [row for row in api.rows("/v1/agent/members") if "waiting" not in row.get("Tags", ())]
    member_addresses = {row["Addr"] for row in members}
    non_members = [
        address for address in args.positional if member_addresses and not member_addresses & _resolve(address)
    ]
    for address in args.positional:
        if address not in non_members:
            api.put(f"/v1/agent/join/{quote(address)}")
    if non_members:
        raise CliError(
            f"no member of this agent's cluster has the address {', '.join(non_members)}. An agent joins when it"
            " starts: lictor agent -join HOST:PORT -token-file FILE"
        )
    echo(f"Successfully joined cluster by contacting {len(args.positional)} nodes.")


def _resolve(address: str) -> set[str]:
    """Return the IP addresses of HOST or HOST:PORT. Raises :class:`CliError`."""
    host = address.rpartition(":")[0] if re.fullmatch(r"\[.*\]:\d+|[^:]+:\d+", address) else address
    try:
        entries = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise CliError(f"cannot resolve {address!r}: {error}") from None
    return {str(entry[4][0]) for entry in entries}
