"""``lictor status``, ``sidecars``, ``info`` and ``reload``: the state of the mesh and of the agent."""

from typing import TYPE_CHECKING, cast

from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.outage import missing_leader
from cli.commands.observe.overview import (
    mesh_status,
    no_sidecars,
    note_traffic_gaps,
    print_datacenter_note,
    print_datacenters,
    print_peerings,
    status_lines,
    unreported_nodes,
)
from cli.errors import EXIT_FAILED, EXIT_NO_LEADER
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import Styled, as_text, called_as_consul, echo, one_line, print_json, print_table
from cli.terminal.rows import Columns, or_dash, print_if_json, print_rows
from raftstate.model.values.clusters import describe_cluster
lazy from cli.commands.observe.migration import progress_lines
lazy from node.api.client.results import ProxyState

if TYPE_CHECKING:
    from cli.commands.observe.overview import Status


commands = Commands()


@commands.add(
    "status",
    Flag("check", "exit with code 1 if anything is failing or cannot be verified", switch=True),
    Flag("strict", "like -check, but also fail on every warning, such as a dead client host", switch=True),
    Flag("all", "list every gateway, listener, route, certificate, upstream and service with its state", switch=True),
    *READ_FLAGS,
    example="-json",
)
def status(args: Args) -> int:
    """Show the Raft leader and peers, the cluster's problems (worst first), and the links to other datacenters."""
    api = Api.of(args)
    leader = api.raft.leader().fetch()
    peers = api.raft.voters().fetch()
    is_checked = args.boolean("check") or args.boolean("strict")
    wants_mesh = is_checked or args.boolean("all") or not called_as_consul()
    if not args.boolean("json"):
        echo(f"Leader: {leader or '(none)'}")
        echo(f"Peers:  {', '.join(peers)}")
    mesh = mesh_status(api, objects=args.boolean("all")) if wants_mesh else cast("Status", {})
    if args.boolean("json"):
        print_json({"Leader": leader, "Peers": peers, **mesh})
    elif wants_mesh:
        for line, colour in status_lines(mesh):
            echo(Styled(line, colour) if colour else line)
        if "Error" in mesh and not leader and (cause := missing_leader(api)):
            echo(Styled(f"- {one_line(cause.text)}", "red"))
            echo(f"  To fix it: {one_line(cause.remedy)}")
        if mesh.get("Troubles"):
            print_datacenter_note(api)
        if mesh.get("Upgrade"):
            echo()
            echo(_rollback_window(mesh["Upgrade"]["FinalizesInSeconds"]))
        if mesh.get("Migration"):
            echo()
            for line in progress_lines(mesh["Migration"]):
                echo(line)
        if mesh.get("Datacenters"):
            echo()
            print_datacenters(mesh["Datacenters"])
        if mesh.get("Peerings"):
            echo()
            print_peerings(mesh["Peerings"])
        if rows := [(item["ID"], item["State"], one_line(item["Text"]) or "-") for item in mesh.get("Objects", ())]:
            print_table(("Object", "State", "Details"), rows)
    if not leader:
        return EXIT_NO_LEADER
    if args.boolean("strict") and mesh.get("Troubles"):
        return EXIT_FAILED
    return EXIT_FAILED if is_checked and not mesh["Healthy"] else 0


def _rollback_window(remaining_s: int) -> str:
    hours = max(1, remaining_s // 3600)
    count, unit = (hours // 24, "day") if hours >= 48 else (hours, "hour")
    return (
        f"The upgrade can be rolled back for about {count} more {unit}{'' if count == 1 else 's'}. To enable all new "
        "features now, and give up the rollback: lictor upgrade -finalize"
    )


def _is_healthy(sidecar: ProxyState) -> bool:
    return sidecar["Ready"] and not sidecar["Trouble"] and sidecar["Configuration"] != "old"


_CONFIGURATION_STATES = {"present": Styled("present", "green"), "old": Styled("old", "yellow")}
"""``present`` means that a sidecar's configuration is up to date."""


def _relay_problem(sidecar: ProxyState) -> str:
    """Return the clusters that a mesh gateway is cut off from."""
    relay = (sidecar.get("Observations") or {}).get("Relay")
    clusters = relay["Clusters"] if relay else []
    return "; ".join(f"{describe_cluster(row['Cluster'])}: {row['Problem']}" for row in clusters if row["Problem"])


_SIDECAR_COLUMNS: Columns[ProxyState] = {
    "Service": lambda row: row["Service"],
    "Instance": lambda row: or_dash(row["Instance"]),
    "Node": lambda row: or_dash(row["Node"]),
    "State": lambda sidecar: Styled("ready", "green") if sidecar["Ready"] else Styled("down", "red"),
    "Configuration": lambda sidecar: _CONFIGURATION_STATES.get(sidecar.get("Configuration") or "", "-"),
    "Intentions": lambda row: or_dash(row["Intentions"]),
    "Certificate expires": lambda sidecar: sidecar["CertificateExpires"][:16].replace("T", " ") or "-",
    "Problem": lambda sidecar: sidecar["Trouble"] or _relay_problem(sidecar),
}


@commands.add("sidecars", *READ_FLAGS, example="-json")
def sidecars(args: Args) -> None:
    """List the sidecars on all hosts, unhealthy ones first.

    The Configuration column shows whether the sidecar has applied the latest changes.
    """
    api = Api.of(args)
    response = api.mesh.traffic().send()
    traffic = response.json()
    rows = traffic["Sidecars"]
    rows.sort(key=lambda item: (_is_healthy(item), item["Service"], item["Instance"]))
    is_partial = response.is_filtered or bool(unreported_nodes(traffic))
    print_rows(args, rows, _SIDECAR_COLUMNS, empty=no_sidecars(is_partial=is_partial))
    note_traffic_gaps(response)


@commands.add("info", *READ_FLAGS, example="-json")
def info(args: Args) -> None:
    """Show the agent's settings and statistics."""
    agent_self = Api.of(args).agent.info().fetch()
    if print_if_json(args, agent_self):
        return
    config = agent_self["Config"]
    for key in () if called_as_consul() else ("NodeName", "NodeID", "Datacenter", "Server", "Version"):
        echo(f"{key} = {as_text(config.get(key, '-'))}")
    # Scripts for Consul expect one line with "leader =", which has true or false.
    omitted = {("raft", "leader")} if called_as_consul() else set()
    for section, values in sorted(agent_self["Stats"].items()):
        echo(f"{section}:")
        for key, value in sorted(values.items()):
            if (section, key) not in omitted:
                echo(f"\t{key} = {as_text(value)}")


@commands.add("reload", *API_FLAGS, example="-token-file operator.token")
def reload(args: Args) -> None:
    """Reload the agent's configuration."""
    headers = Api.of(args).agent.reload()
    echo(f"Configuration reloaded. Changed: {headers.get('X-Lictor-Applied') or 'nothing'}")
    if need_restart := headers.get("X-Lictor-Need-Restart"):
        echo(f"These changes need a restart of the agent: {need_restart}")
