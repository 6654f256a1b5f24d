"""``lictor members``, ``join``, ``leave`` and ``force-leave``: the cluster's membership."""

import re
import socket
from collections.abc import Mapping

from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.host_defaults import is_host_agent
from cli.api.member_versions import mixed_versions, version_of
from cli.commands.members.removed_hosts import warn_of_remaining_tokens
from cli.errors import EXIT_USAGE, CliError, Rejected, UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import read_text
from cli.terminal.output import called_as_consul, echo, note, print_table
from cli.terminal.rows import print_if_json
from node.api.client.errors import ApiError
from node.waiting import wait_until
from raftstate.model.values.address import host_port, split_host_port
lazy from node.api.client.results import MemberRow

SEARCH_WAIT_S = 30.0
LEADER_POLL_S = 0.5
_COLUMNS: tuple[str, ...] = ("Node", "Address", "Status", "Type", "Build", "DC", "Version")
_CONSUL_COLUMNS = ("Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Partition", "Segment")
"""Scripts that call ``consul members`` select these columns by position."""
_STATES = {0: "unknown", 1: "alive", 2: "leaving", 3: "left", 4: "failed"}

commands = Commands()


@commands.add(
    "members",
    Flag("detailed", "show all tags of each member", switch=True),
    Flag("status", "only members whose status matches: alive, failed, unknown (exit code 2 if none does)", "REGEXP"),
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
    agents = Api.of(args).agent.members(wan=args.boolean("wan")).rows()
    agents = [item for item in agents if pattern.search(_state(item))]
    if print_if_json(args, agents):
        return 0
    if not agents:
        return EXIT_USAGE  # as Consul does, for scripts
    agents.sort(key=lambda item: str(item["Name"]))
    if args.boolean("detailed"):
        rows = [(item["Name"], _address(item), _state(item), _tags(item["Tags"])) for item in agents]
        print_table(("Node", "Address", "Status", "Tags"), rows)
        return 0
    columns = _COLUMNS
    to_row = _member_row
    if called_as_consul():
        columns = _CONSUL_COLUMNS
        to_row = _consul_member_row
    print_table(columns, [to_row(item) for item in agents])
    for item in agents:
        if warning := item["Tags"].get("warning"):
            note(f"Warning: {item['Name']}: {warning}")
    if warning := mixed_versions(agents):
        note(f"Warning: {warning}")
    return 0


def _state(member: MemberRow) -> str:
    return _STATES.get(member["Status"], str(member["Status"]))


def _address(member: MemberRow) -> str:
    """Return a member's address. A client agent has no RPC port: the API reports 8301 only for Consul's clients."""
    host = str(member["Addr"])
    tags = member["Tags"]
    is_placeholder = tags.get("role") == "node" and "waiting" not in tags and not called_as_consul()
    return host_port(host, member["Port"]) if member["Port"] and not is_placeholder else host


def _tags(tags: dict[str, str]) -> str:
    return ",".join(f"{name}={value}" for name, value in sorted(tags.items()))


def _member_row(member: MemberRow) -> tuple[str, ...]:
    tags = member["Tags"]
    kind = "server" if tags.get("role") in ("consul", "server") else "client"
    build = tags.get("build", "-")
    datacenter = tags.get("dc", "-")
    return member["Name"], _address(member), _state(member), kind, build, datacenter, version_of(member)


def _consul_member_row(member: MemberRow) -> tuple[str, ...]:
    name, address, state, kind, build, datacenter, _version = _member_row(member)
    return name, address, state, kind, build.partition(":")[0], "2", datacenter, "default", "<all>"


@commands.add("leave", *API_FLAGS, example="-wait 30s")
def leave(args: Args) -> None:
    """Deregister the agent's services, leave the cluster gracefully and shut down.

    A server also leaves Raft, unless that would cost the others their quorum. It rejoins when it is started again.
    """
    headers = Api.of(args).agent.leave()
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
        headers = Api.of(args).agent.force_leave(name, {"wan": "1"})
        datacenter = _datacenter_of(headers)
        is_one_server = "X-Lictor-Still-Member" in headers
        echo(f"Removed from the federation: {name if is_one_server else f'datacenter {datacenter}'}")
        return
    params = {"prune": ""} if args.boolean("prune") else {}
    Api.of(args).agent.force_leave(name, params)
    echo(f"Removed from the cluster: {name}")
    warn_of_remaining_tokens(Api.of(args), name)


def _datacenter_of(headers: Mapping[str, str]) -> str:
    """Return the datacenter that a WAN request affected. Consul does not name it."""
    if "X-Lictor-Datacenter" not in headers:
        raise CliError("the agent did not name the affected datacenter. Check the result: lictor members -wan")
    return str(headers["X-Lictor-Datacenter"])


def _join_wan(args: Args) -> None:
    """Join each address. As in Consul, it is an error only if none succeeds."""
    path = args.text("join-token-file")
    token = read_text(path).strip() if path else ""
    if path and not token:
        raise UsageError(f"lictor join: the -join-token-file {path} is empty")
    body = {"JoinToken": token, "Readmit": args.boolean("readmit"), "Primary": args.text("primary")}
    api = Api.of(args)
    failures = []
    for address in args.positional:
        try:
            headers = api.agent.join_wan(address, body)
        except Rejected as error:
            failures.append(f"cannot join {address}: {error}")
        else:
            note(f"{address} is in datacenter {_datacenter_of(headers)}.")
    if len(failures) == len(args.positional):
        raise CliError("\n".join(failures))
    for failure in failures:
        note(f"Warning: {failure}")
    echo(f"Successfully joined cluster by contacting {len(args.positional) - len(failures)} nodes.")
    if is_host_agent(api.address):
        _note_primary(api)


def _note_primary(api: Api) -> None:
    """Report whether the join has made this datacenter a secondary."""
    status = api.agent.info().fetch()["Config"]
    name = status["Datacenter"]
    primary = status["PrimaryDatacenter"]
    if name == primary:
        note(f"{name} is a primary, so it keeps its own ACLs and intentions. See docs/tasks/multi-datacenter.md")
    else:
        note(f"{name} replicates its ACLs and intentions from {primary}. See: lictor operator federation status")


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
    secret but no server address waits for this command. So does one whose servers have all moved or been replaced.
    For scripts that run consul join, the command also succeeds if the addresses already belong to members.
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
    members = [row for row in api.agent.members().rows() if "waiting" not in row.get("Tags", ())]
    member_addresses = {row["Addr"] for row in members}
    non_members = [
        address for address in args.positional if member_addresses and not member_addresses & _resolve(address)
    ]
    is_lost = bool(non_members) and not _has_leader(api)  # the members that it knows may be outdated
    for address in args.positional:
        if is_lost or address not in non_members:
            api.agent.join(address)
    if is_lost:
        _wait_for_leader(api)
    elif non_members:
        raise CliError(
            f"no member of this agent's cluster has the address {', '.join(non_members)}. An agent joins when it"
            " starts: lictor agent -join HOST:PORT -token-file FILE"
        )
    echo(f"Successfully joined cluster by contacting {len(args.positional)} nodes.")


def _has_leader(api: Api) -> bool:
    try:
        return bool(Api.like(api, wait_s=LEADER_POLL_S).raft.leader().fetch())
    except ApiError:
        return False


def _wait_for_leader(api: Api) -> None:
    note("This agent has no leader, and is looking for its servers…")
    if not wait_until(lambda: _has_leader(api), SEARCH_WAIT_S, LEADER_POLL_S, what="a leader"):
        raise CliError(
            "this agent has not found a leader yet, and keeps looking: check the addresses, and that a majority "
            "of its cluster's servers is running. If the servers are new, it may refuse them; see: lictor status"
        )


def _resolve(address: str) -> set[str]:
    """Return the IP addresses of HOST or HOST:PORT. Raises UserFacingError."""
    try:
        entries = socket.getaddrinfo(split_host_port(address, 0)[0], None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise CliError(f"cannot resolve {address!r}: {error}") from None
    return {str(entry[4][0]) for entry in entries}
