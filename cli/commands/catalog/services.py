"""``lictor services``: the services that the agent registers for its host."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.named_ports import ports_flag, warn_about_upstream_ports
from cli.api.own_agent import needs_own_agent
from cli.api.spellings import warn_of_other_spellings
from cli.commands.catalog import exported_services
from cli.commands.catalog.command import not_registered
from cli.commands.catalog.health import INSTANCE_COLUMNS, instance_rows
from cli.commands.observe.overview import note_traffic_gaps, problem_lines
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, port
from cli.terminal.input.files import read_object
from cli.terminal.output import Styled, echo, note, one_line, print_json, print_table
from cli.terminal.rows import print_if_json
from node.host.paths import exists
from raftstate.model.values.address import parse_address
lazy from node.api.client.results import PairTraffic
lazy from node.config.definitions.files import duplicate_warnings, from_file
lazy from node.config.definitions.services_and_checks import ServiceDefinition
lazy from raftstate.model.proxy.settings import resolve_settings

_DEFINITION_FLAGS = (
    Flag("name", "the service's name", "NAME"),
    Flag("id", "the instance's id, unique on this agent (default: the name)", "ID"),
    Flag("port", "the port the app listens on; 0 if it accepts no connections", "PORT", parse=port),
    ports_flag(),
    Flag("address", "the app's address (default: the agent's)", "ADDRESS"),
    Flag("tag", "a tag; may be repeated", "TAG", many=True),
    Flag("meta", "metadata; may be repeated", "KEY=VALUE", many=True),
    Flag("tagged-address", "another address, such as wan=192.0.2.1:80; may be repeated",
         "NAME=HOST:PORT", many=True),
)  # fmt: skip
"""Flags that describe a service."""

commands = Commands()


def read_definitions(path: str) -> list[dict[str, Any]]:
    """Read service definitions from a JSON or HCL file in Consul's format.

    The file has one definition, ``service`` blocks or a ``services`` list. Keys are case-insensitive.
    """
    return definitions_in(read_object(path, "a service definition"), path)


def definitions_in(content: dict[str, Any], path: str) -> list[dict[str, Any]]:
    """Return the service definitions in a file's content, as they are written. Raises :class:`UsageError`."""
    definitions: list[Any] = []
    others = []
    for key, value in content.items():
        if key.lower() in ("service", "services"):
            definitions += value if isinstance(value, list) else [value]
        else:
            others.append(key)
    if not definitions:
        definitions = [content]
    elif others:
        note(f"Note: only services are read from {path}; ignoring: {', '.join(others)}")
    for position, definition in enumerate(definitions):
        if not isinstance(definition, dict) or not service_name(definition):
            raise UsageError(f'{path}: service {position + 1} has no name: write service {{ name = "…" … }}')
    return definitions


def service_name(definition: dict[str, Any]) -> str:
    """Return the name in a definition, ignoring the case of its keys."""
    return next((str(value).strip() for key, value in definition.items() if key.lower() == "name"), "")


def service_id(definition: dict[str, Any]) -> str:
    """Return the instance id in a definition, or the service's name if it has no id."""
    ids = (str(value).strip() for key, value in definition.items() if key.lower() == "id" and value)
    return next(ids, service_name(definition))


def definition_from_flags(args: Args) -> dict[str, Any]:
    """Return the service definition that the flags describe."""
    definition: dict[str, Any] = {"Name": args.text("name")}
    for flag, field in (("id", "ID"), ("address", "Address")):
        if args.text(flag):
            definition[field] = args.text(flag)
    if args.given("port"):
        definition["Port"] = args.number("port")
    if args.given("ports"):
        definition["Ports"] = args.value("ports")
    if args.texts("tag"):
        definition["Tags"] = [tag.strip() for text in args.texts("tag") for tag in text.split(",") if tag.strip()]
    if args.texts("meta"):
        definition["Meta"] = args.pairs("meta")
    if args.texts("tagged-address"):
        definition["TaggedAddresses"] = {name: _address(text) for name, text in args.pairs("tagged-address").items()}
    return definition


def _address(text: str) -> dict[str, Any]:
    with suppress(ValueError):
        host, number = parse_address(text)
        if host:
            return {"Address": host, "Port": number}
    raise UsageError(f"flag -tagged-address must be NAME=HOST:PORT, not {text!r}")


@commands.add(
    "services register", *_DEFINITION_FLAGS, *API_FLAGS, arguments="[FILE…]", example="-name web -port 8080 -tag v2"
)
def register(args: Args) -> None:
    """Register services with the agent, from flags or from definition files (JSON or HCL)."""
    if bool(args.positional) == args.given("name"):
        raise UsageError("lictor services register: give either -name NAME or definition files")
    if args.positional:
        args.reject(_DEFINITION_FLAGS, f"set this in {args.positional[0]}, or use -name without a file")
    from_files = [from_file(item, ServiceDefinition) for path in args.positional for item in read_definitions(path)]
    for warning in duplicate_warnings((f"service {service_id(item)!r}", item) for item, _ in from_files):
        note(f"Warning: {warning}")
    api = Api.of(args)
    definitions = from_files or [(definition_from_flags(args), "")]
    for definition, token in definitions:
        client = api.copy_with(token=token) if token else api
        client.agent.register_service(definition)
        echo(f"Registered service: {service_name(definition)}")
        warn_about_upstream_ports(client, definition)
    warn_of_other_spellings(api, (service_name(definition) for definition, _ in definitions))


def _ids_to_deregister(args: Args) -> list[str]:
    return [service_id(d) for path in args.positional for d in read_definitions(path)] or [args.text("id")]


@commands.add(
    "services deregister", Flag("id", "the instance's id", "ID"), *API_FLAGS, arguments="[FILE…]", example="-id web"
)
@needs_own_agent(_ids_to_deregister)
def deregister(args: Args) -> None:
    """Deregister a service and its sidecar."""
    if bool(args.positional) == args.given("id"):
        raise UsageError("lictor services deregister: give either -id ID or definition files")
    if missing := next((path for path in args.positional if path != "-" and not exists(path)), None):
        raise UsageError(
            f"there is no definition file {missing}. To deregister by id: lictor services deregister -id {missing}"
        )
    ids = _ids_to_deregister(args)
    api = Api.of(args)
    for item in ids:
        api.agent.deregister_service(item)
        echo(f"Deregistered service: {item}")


_NO_LOCAL_SERVICES = (
    "No service is registered with this agent. To list the whole cluster's services: lictor catalog services"
)


@commands.add("services list", *READ_FLAGS, example="-json")
def list_services(args: Args) -> None:
    """List the services of this agent."""
    api = Api.of(args)
    services = api.agent.services().rows()
    if print_if_json(args, services):
        return
    checks = api.agent.checks().fetch()
    rows = []
    for service in sorted(services.values(), key=lambda row: (row["Service"], row["ID"])):
        states = [check["Status"] for check in checks.values() if check["ServiceID"] == service["ID"]]
        state = next((status for status in ("critical", "warning") if status in states), "passing")
        kind = service.get("Kind") or "service"
        rows.append(
            (
                service["Service"],
                service["ID"],
                service["Port"],
                kind,
                state,
                ",".join(service["Tags"] or ()) or "-",
            )
        )
    print_table(("Service", "ID", "Port", "Kind", "Health", "Tags"), rows, empty=_NO_LOCAL_SERVICES)


_TRAFFIC_COLUMNS = ("Service", "Calls/s", "Errors", "Rejected/s", "p99 ms")


@commands.add("services show", *READ_FLAGS, arguments="SERVICE", example="web")
def show(args: Args) -> None:
    """Show a service across the cluster: its instances, callers, upstreams and problems."""
    api = Api.of(args)
    name = args.positional[0]
    instances = api.health.service(name).rows()
    if not instances:
        raise CliError(not_registered(name))
    entry = api.config.entry("service-defaults", name).find() or {}
    response = api.mesh.traffic().send()
    traffic = response.json()
    status = api.mesh.status_of(name).fetch()
    problems = [problem for problem in status["Troubles"] if name in (problem["Service"], problem["Source"])]
    note_traffic_gaps(response)
    if unverified := status.get("Unverified"):
        note(f"Note: problems may be missing: {one_line(unverified)}")
    callers = [pair for pair in traffic["Pairs"] if pair["Destination"] == name]
    upstreams = [pair for pair in traffic["Pairs"] if pair["Source"] == name]
    if args.boolean("json"):
        print_json({
            "Service": name, "Defaults": entry, "Instances": instances, "Troubles": problems, "CalledBy": callers,
            "Calls": upstreams,
        })  # fmt: skip
        return
    count = len(instances)
    protocol = _protocols(api, name, entry)
    echo(one_line(f"{name}: {count} instance{'' if count == 1 else 's'}, protocol {protocol}"))
    for line, colour in problem_lines(problems):
        echo(Styled(line, colour) if colour else line)
    echo("")
    print_table(INSTANCE_COLUMNS, instance_rows(api, name, instances))
    caller_rows = [_row(pair["Source"], pair) for pair in callers]
    upstream_rows = [_row(pair["Destination"], pair) for pair in upstreams]
    for title, rows in (("Called by", caller_rows), ("Calls", upstream_rows)):
        echo(f"\n{title}" + ("" if rows else ": none observed"))
        if rows:
            print_table(_TRAFFIC_COLUMNS, rows)


def _protocols(api: Api, name: str, defaults: Mapping[str, Any]) -> str:
    """Return a service's protocol. Its sidecars' registrations can override the entries."""
    proxy_defaults = api.config.entry("proxy-defaults", "global").find()
    configs = [(row["Service"].get("Proxy") or {}).get("Config") for row in api.health.proxies(name).rows()]
    protocols = {resolve_settings(config, defaults, proxy_defaults).protocol for config in configs or [None]}
    return " and ".join(sorted(protocol or "tcp (none is declared)" for protocol in protocols))


def _row(name: str, pair: PairTraffic) -> tuple[object, ...]:
    rejection_rate = pair["RefusalsPerSecond"]
    return (
        name,
        f"{pair['CallsPerSecond']:.1f}",
        format_error_rate(pair),
        Styled(f"{rejection_rate:.1f}", "red") if rejection_rate else "0.0",
        f"{pair['P99Ms']:.1f}" if pair["P99Ms"] else "-",
    )


def format_error_rate(pair: PairTraffic) -> str:
    """Return the error rate. For TCP, only connections that the app did not accept count as errors."""
    calls = pair["CallsPerSecond"]
    errors = pair["ErrorsPerSecond"]
    if not errors and pair["Protocol"] == "tcp":
        return "not measured"
    rate = f"{100 * errors / calls:.0f} %" if calls else "-"
    return Styled(rate, "red") if errors else rate


commands |= exported_services.commands
