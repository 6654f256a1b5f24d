"""What ``lictor cluster up``, ``start`` and ``status`` do in a directory that has several datacenters."""

from collections.abc import Sequence
from dataclasses import asdict, replace

from cli.commands.local.tables import NODE_COLUMNS, node_row
from cli.errors import CliError, UserFacingError
from cli.local.cluster.datacenters import PORT_STEP, Datacenters, Target, full_name, plans_of, remove_all, write_plans
from cli.local.cluster.layout import FEDERATION_KEY, Layout, Plan
from cli.local.cluster.ownership import discard_plan
from cli.local.cluster.ports import PortsInUse, free_offset, require_free_ports
from cli.local.cluster.processes import DEAD, PAUSED, forget_children
from cli.terminal.output import echo, note, print_json, print_table
from node.host.paths import exists, matching


def create(layout: Layout, plan: Plan, count: int, *, auto_ports: bool) -> None:
    """Write the files of ``count`` datacenters that each follow ``plan``. Raises UserFacingError."""
    steps = [PORT_STEP * number for number in range(len(plans_of(plan, count)))]
    if taken := matching(layout.directory, "dc?/cluster.*"):
        raise CliError(f"{taken[0].parent} already holds a cluster. Choose another -dir")
    if exists(key := layout.directory / FEDERATION_KEY):
        raise CliError(f"{key} exists, and would be replaced. Choose another -dir")
    if auto_ports:
        plan = replace(plan, port_offset=free_offset(plan.servers, plan.clients, standard=False, steps=steps))
    try:
        write_plans(layout, plans_of(plan, count))
        for supervisor in Datacenters(layout).supervisors.values():
            require_free_ports(supervisor.config.nodes.values())
    except UserFacingError as error:
        remove_all(layout, discard_plan)
        if isinstance(error, PortsInUse):
            raise PortsInUse(f"{error}. For free ports, use -port-offset auto") from None
        raise


def start(federation: Datacenters, targets: Sequence[Target], *, wait: bool = True) -> list[Target]:
    """Start the nodes that are not running, and return them."""
    supervisors = federation.supervisors.values()
    try:
        any_runs = any(item.state(name) != DEAD for item in supervisors for name in item.names)
        started = {
            item: item.start((name for owner, name in targets if owner is item), others_run=any_runs)
            for item in supervisors
        }
        can_form_cluster = not federation.partitioned_nodes() and not any(
            item.missing_servers() for item in supervisors
        )
        for supervisor in supervisors:
            starting = [name for name in supervisor.starting_nodes() if (supervisor, name) in targets]
            if wait and (names := list(dict.fromkeys([*started[supervisor], *starting]))):
                echo(f"Starting {', '.join(names)} in {supervisor.config.datacenter} …")
                supervisor.wait_ready(names, lambda text: echo(f"  {text}"))
        if wait and can_form_cluster:
            federation.wait_for_links()
    finally:
        forget_children()
    return [(supervisor, name) for supervisor, names in started.items() for name in names]


def up(federation: Datacenters, dir_argument: str) -> None:
    """Start all datacenters, and print how to use them."""
    if not start(federation, federation.find_all(federation.supervisors)):
        echo(f"The datacenters in {federation.layout.directory} are already running.")
    agents = {}
    for name, supervisor in federation.supervisors.items():
        clients = [node for node in supervisor.names if node not in supervisor.servers]
        agents[name] = supervisor.http_addr((clients or supervisor.names)[0])
        echo(f"{name}: Leader: {supervisor.leader() or '(none yet)'}.  Agent: {agents[name]}")
    if (first := next(iter(agents.values()))) != "127.0.0.1:8500":
        echo(f"  export LICTOR_HTTP_ADDR={first}")
    _note_faults(federation, dir_argument)
    echo(f"Next: lictor members -wan; lictor cluster status{dir_argument}; lictor cluster down{dir_argument}")


def status(federation: Datacenters, dir_argument: str, *, as_json: bool) -> int:
    """Print the nodes and links of all datacenters; return 1 if a node is not running."""
    nodes = [(name, node) for name, supervisor in federation.supervisors.items() for node in supervisor.status()]
    links = [(name, link) for name, rows in federation.links().items() for link in rows]
    if as_json:
        node_rows = [asdict(node) | {"datacenter": name} for name, node in nodes]
        link_rows = [
            {"name": link["Datacenter"], "role": "link", "state": link["State"], "datacenter": name}
            for name, link in links
        ]
        print_json([*node_rows, *link_rows])
    else:
        print_table(NODE_COLUMNS, [node_row(node, f".{name}") for name, node in nodes])
        if links:
            echo()
            print_table(
                ("From", "To", "Link", "RTT"),
                [
                    (name, link["Datacenter"], link["State"], f"{link['RTTMs']:.1f} ms" if link["RTTMs"] else "-")
                    for name, link in links
                ],
            )
        _note_faults(federation, dir_argument)
    return int(any(node.state == DEAD for _, node in nodes))


def _note_faults(federation: Datacenters, dir_argument: str) -> None:
    """Print how to undo the faults that are in effect."""
    states = {full_name(item): item[0].state(item[1]) for item in federation.find_all(federation.supervisors)}
    if DEAD in states.values():
        note(f"To start the dead nodes: lictor cluster up{dir_argument}")
    if paused := [name for name, state in states.items() if state == PAUSED]:
        note(f"To resume the paused nodes: lictor cluster resume {' '.join(paused)}{dir_argument}")
    if partitioned := federation.partitioned_nodes():
        undo = f"lictor cluster heal{dir_argument}"
        note(f"Partitioned from the other nodes: {', '.join(partitioned)}. To undo it: {undo}")
