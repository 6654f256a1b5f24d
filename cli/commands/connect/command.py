"""``lictor connect``: run a sidecar for a service's instance, and optionally start its app."""

import sys
from contextlib import redirect_stdout, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec

from cli.api.client import API_FLAGS, Api
from cli.api.connection import token_file_of
from cli.api.named_ports import ports_flag, warn_about_upstream_ports
from cli.api.own_agent import flag_values, needs_own_agent
from cli.commands.connect import proxy as proxy_command
from cli.commands.connect import shared
from cli.commands.connect.host_token import with_host_token
from cli.commands.connect.namespace import FLAGS as NAMESPACE_FLAGS
from cli.commands.connect.namespace import namespace_settings
from cli.commands.connect.other_nodes import with_ports_of_other_nodes
from cli.commands.connect.proxyfile import MAX_WORKERS, read_proxy_file, select_service
from cli.commands.connect.serving import SERVING_FLAGS, apply_log_format, serving_options
from cli.commands.connect.startup import retrying_api
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, port
from cli.terminal.output import echo, note
from cli.terminal.rows import PRINT_JSON, print_if_json
from node.api.client.client import ApiClient
from node.host.process_state.status import SHARED_PROXY, SIDECAR
from node.processes.sidecar.app_checks import app_check, register_check
from node.processes.sidecar.public_address import public_address
from node.processes.sidecar.record import record_start
from node.processes.sidecar.registered import (
    as_proxy_service,
    fetch_registration,
    fetch_sidecar,
    preserved_fields,
    upstreams_of,
)
from node.processes.sidecar.service import ProxyService
from node.processes.sidecar.startup import fetch_startup
from node.processes.sidecar.unregistered import await_registration
from node.processes.sidecar.upstreams import (
    UpstreamSpec,
    address_for_app,
    environment,
    merge,
    parse_upstreams,
    shell_exports,
)
from node.processes.sidecar.wrapped.relay import survive_app_signals
from proxy.logs.serving_output import serving_output
from raftstate.model.proxy.local_sidecars import PortClaim
from raftstate.model.rows.app_check import APP_CHECK, APP_CHECK_PREFIX
from raftstate.model.rows.catalog import SIDECAR_CHECK
from raftstate.model.values.address import LOOPBACK, is_ip, parse_address
lazy from node.api.client.results import AgentServiceRow
lazy from node.processes.sidecar.plan import SidecarPlan
lazy from node.processes.sidecar.ports import (
    registered_ports,
    require_unclaimed,
    sidecar_ports,
    standby_ports,
    upstream_claim,
    warn_of_held_ports,
)
lazy from node.processes.sidecar.process import run_sidecar
lazy from proxy.roles.options import SidecarOptions

_DETAILS = """
-upstreams is a comma-separated list of NAME[=SERVICE][:PORT]. NAME resolves to the service of that name or, if
there is none, to the only service registered on PORT that this one may call. The app reaches the upstream at
127.0.0.1:21000 (or the next free port), and gets the address from NAME_ADDR and NAME_PORT. If PORT is the
service's own port and no service is called NAME, the upstream is the app itself. SERVICE@DATACENTER and
SERVICE@PEER.peer name a service in another cluster. PORT may be the name of a port: api:grpc sets API_GRPC_ADDR.

A sidecar that is already registered (Connect.SidecarService) keeps its port, its settings and, without -upstreams,
its upstreams. It stays registered when it exits.

With -- CMD ARGS, the app starts once the sidecar is ready, with those variables set. It gets standard input and
output, and every signal but SIGUSR2, and the command exits with its status.
Otherwise, run:  eval "$(lictor connect env -service-id ID)"

With -transparent, -container or -netns, the app needs no upstreams: it calls NAME.service.consul at its port. All of
its network traffic goes through the sidecar, which needs no root (docs/tasks/transparent-proxy.md).

With -all, or -sidecar-for repeated, one process runs several registered sidecars, each with its own identity and
ACL token (docs/tasks/services.md#share-one-proxy-between-services).
"""

commands = Commands()


def _identity_from_args(args: Args) -> tuple[str, str, ProxyService | None]:
    """Return the service name (possibly empty), the instance id, and the selected entry of the proxy file, if any."""
    instance = args.text("service-id") or args.text("id")
    if args.given("id") and args.given("service-id") and args.text("id") != args.text("service-id"):
        raise UsageError(
            f"lictor connect: -id {args.text('id')} and -service-id {args.text('service-id')} conflict: a sidecar "
            "serves one instance"
        )
    name = args.text("name")
    entry = None
    if args.given("proxy"):
        path = args.text("proxy")
        entry = select_service(read_proxy_file(path), name, instance if args.given("name") else "", path)
        if instance and entry.id and entry.id != instance:
            raise UsageError(
                f"{path} conflicts with the flags: its id is {entry.id}, but the flags specify {instance}"
            )
        name = entry.name
        instance = instance or entry.id
    instance = instance or name
    if not instance:
        raise UsageError(
            "lictor connect: no instance specified. Use -service-id ID or -proxy FILE. See: lictor connect -help"
        )
    return name, instance, entry


def _ensure_service(
    api: ApiClient, args: Args, name: str, instance: str, entry: ProxyService | None
) -> tuple[str, int, bool]:
    """Return the service's name, the app's port, and whether it was registered because of ``-register``."""
    file_ports = entry.ports if entry else ()
    ports = args.value("ports") if args.given("ports") else msgspec.to_builtins(file_ports)
    registration = fetch_registration(api, instance)
    if registration is not None:
        where = f"the agent has {instance} registered as {registration['Service']} on port {registration['Port']}"
        if registration.get("Kind"):
            raise CliError(
                f"{where}, and it is a {registration['Kind']}; -service-id must name the app's own instance"
            )
        if name and registration["Service"] != name:
            raise CliError(f"{where}, but the command specifies the name {name}. Deregister it, or correct the name")
        if entry is not None and registration["Port"] != entry.port:
            raise CliError(
                f"{where}, but {args.text('proxy')} specifies port {entry.port}. Correct one of them, or: lictor "
                f"services deregister -id {instance}"
            )
        if ports and registration.get("Ports") != list(ports):
            raise CliError(
                f"{where}, with other named ports. Correct them, or: lictor services deregister -id {instance}"
            )
        from_earlier_run = args.boolean("register") and _has_check(api, instance, APP_CHECK, SIDECAR_CHECK)
        return str(registration["Service"]), int(registration["Port"]), from_earlier_run
    if not args.boolean("register"):
        raise CliError(
            f"the agent has no service {instance}. Register it first (lictor services register -name NAME -port PORT"
            f" -id {instance}), or add -register"
        )
    if not name:
        raise UsageError("lictor connect: -register needs -name NAME or a -proxy file with the name")
    if ports:
        app_port = ports[0]["Port"]
    elif entry is not None:
        app_port = entry.port
    else:
        app_port = 0
    definition: dict[str, Any] = {"Name": name, "ID": instance, "Port": app_port}
    if ports:
        definition["Ports"] = ports
    if app_port:
        definition["Check"] = app_check(entry.app_address if entry is not None else LOOPBACK, app_port)
    api.agent.register_service(definition)
    echo(f"Registered service: {name} ({instance})")
    return name, app_port, True


def _has_check(api: ApiClient, instance: str, *names: str) -> bool:
    """Return whether the instance has a check that an earlier run with ``-register`` left behind."""
    checks = [check for id, check in api.agent.checks().fetch().items() if not id.startswith(APP_CHECK_PREFIX)]
    return any(check["ServiceID"] == instance and check["Name"] in names for check in checks)


def _fetch_instance(api: ApiClient, instance: str) -> tuple[AgentServiceRow, str]:
    """Return an instance's registration, and the address at which others reach its node."""
    response = api.agent.service(instance).send()
    return response.json(), response.headers.get("X-Lictor-Node-Address", "")


def _registered_sidecar(args: Args, api: ApiClient) -> AgentServiceRow:
    """Return the registration of the sidecar that ``-sidecar-for`` selects."""
    instance = args.text("sidecar-for")
    conflicting = [
        flag for flag in ("proxy", "register", "name", "id", "service-id", "upstreams", "ports") if args.given(flag)
    ]
    if conflicting:
        raise UsageError(
            "lictor connect: -sidecar-for runs the sidecar as it is registered, so it cannot be used with "
            f"-{conflicting[0]}"
        )
    row = fetch_registration(api, f"{instance}-sidecar-proxy")
    if row is None:
        raise CliError(
            f"no sidecar of {instance} is registered with this agent. Register the service with"
            f" Connect.SidecarService, or let this command do it: lictor connect -service-id {instance} -upstreams …"
        )
    if row.get("Kind") != "connect-proxy":
        raise CliError(
            f"{row['ID']} is not a sidecar: it is registered as {row['Service']}, without Kind connect-proxy"
        )
    return row


def _warn_removed_upstreams(row: AgentServiceRow | None, upstreams: tuple[UpstreamSpec, ...]) -> None:
    """Warn about registered upstreams that this run removes."""
    names = {item.get("UpstreamName") or item["DestinationName"] for item in upstreams_of(row)}
    if dropped := sorted(names - {spec.name for spec in upstreams}):
        note(f"Warning: these upstreams are removed from the sidecar's registration: {', '.join(dropped)}")


def _workers(args: Args, entry: ProxyService) -> int:
    workers = args.number("workers", entry.workers)
    if not 1 <= workers <= MAX_WORKERS:
        raise UsageError(f"lictor connect: -workers must be from 1 to {MAX_WORKERS}, not {workers}")
    return workers


def _metrics_address(text: str) -> tuple[str, int] | None:
    """Parse ``-metrics-addr`` into an IP address and a port."""
    if not text:
        return None
    with suppress(ValueError):
        host, number = parse_address(text)
        if is_ip(host) and number:
            return host, number
    raise UsageError(f"lictor connect: -metrics-addr {text!r}: expected IP:PORT, such as 0.0.0.0:20200")


@commands.add(
    "connect",
    Flag("sidecar", "run a sidecar (the default and only mode)", switch=True),
    Flag("proxy", "the file that describes the service, such as ./proxy.json", "FILE"),
    Flag("register", "register the service if it is not registered yet", switch=True),
    Flag("name", "the service's name", "NAME"),
    Flag("id", "the instance's id, for -register", "ID"),
    ports_flag("for -register: "),
    Flag("auto-register", "register the sidecar itself (always done)", switch=True),
    Flag("service-id", "the service instance that the sidecar serves", "ID"),
    Flag(
        "sidecar-for",
        "like -service-id, but with all settings from the registration (Connect.SidecarService); may be repeated",
        "ID",
        many=True,
    ),
    Flag("await-registration", "with -sidecar-for: wait until the sidecar is registered", switch=True),
    *shared.FLAGS,
    Flag("upstreams", "services that the app calls: NAME[=SERVICE][:PORT],…", "LIST"),
    Flag("public-addr", "address of the mTLS listener (default: the instance's registered address)", "ADDRESS"),
    Flag("public-port", "port of the mTLS listener (default: the first free port from 20000)", "PORT", parse=port),
    Flag(
        "metrics-addr", "serve /metrics without authentication on this address, or on the next free port", "IP:PORT"
    ),
    *NAMESPACE_FLAGS,
    *SERVING_FLAGS,
    *API_FLAGS,
    rest=True,
    details=_DETAILS,
    example="-service-id web-1 -upstreams db:5432 -- ./web",
)
@serving_output()
@needs_own_agent(flag_values("service-id", "sidecar-for"))
def connect(args: Args) -> int:
    """Run the sidecar of one service instance, or those of several."""
    apply_log_format(args)
    if shared.is_shared(args):
        return shared.run(args, _serving_options(args), partial(_plan, is_shared=True))
    if args.given("sidecar-for"):
        args = args.with_values({"sidecar-for": args.texts("sidecar-for")[0]})
    if not args.rest:
        return _connect(args)
    survive_app_signals()
    with redirect_stdout(sys.stderr):  # standard output belongs to the command
        return _connect(args)


def _connect(args: Args) -> int:
    name, instance = ("", args.text("sidecar-for")) if args.given("sidecar-for") else _identity_from_args(args)[:2]

    if args.boolean("await-registration") and not args.given("sidecar-for"):
        raise UsageError("lictor connect: -await-registration needs -sidecar-for")

    def find_service(reader: Args) -> str:
        _await_registration(reader)
        if name:
            return name
        row = fetch_registration(retrying_api(reader), instance)
        return row["Service"] if row else ""

    args = with_host_token(args, instance, find_service)
    _await_registration(args)
    api = retrying_api(args)
    plan = replace(_plan(args, api), wait_s=api.retry_for_s)

    return run_sidecar(plan, Api.of(args), verbose=args.boolean("verbose"))


def _await_registration(args: Args) -> None:
    if args.boolean("await-registration"):
        await_registration(retrying_api(args), args.text("sidecar-for"))


def _serving_options(args: Args) -> SidecarOptions:
    metrics_address = _metrics_address(args.text("metrics-addr"))
    return replace(serving_options(args, "lictor connect"), metrics_address=metrics_address)


def _plan(args: Args, api: ApiClient, *, is_shared: bool = False) -> SidecarPlan:
    """Resolve one sidecar's flags against the agent's registrations."""
    namespace = namespace_settings(args)
    flag_upstreams = parse_upstreams(args.text("upstreams"))
    serving = _serving_options(args)
    row: AgentServiceRow | None
    if args.given("sidecar-for"):
        row = _registered_sidecar(args, api)
        entry = as_proxy_service(row)
        name = entry.name
        instance = args.text("sidecar-for")
        app_port = entry.port
        registered_here = False
        workers = _workers(args, entry)
        upstreams = merge(entry.upstreams)
        startup = fetch_startup(api, name, instance)
        stays_registered = True
    else:
        name, instance, from_file = _identity_from_args(args)
        entry = from_file or ProxyService(name)
        workers = _workers(args, entry)
        upstreams = merge(entry.upstreams, flag_upstreams)
        name, app_port, registered_here = _ensure_service(api, args, name, instance, from_file)
        row = fetch_sidecar(api, instance)
        startup = fetch_startup(api, name, instance)
        stays_registered = row is not None and startup.declared
        if row is not None and stays_registered:
            keeps_upstreams = not (upstreams or args.given("upstreams"))
            declared = as_proxy_service(row, with_upstreams=keeps_upstreams)
            upstreams = merge(declared.upstreams, upstreams)
            if from_file is None:
                entry = declared
                app_port = declared.port or app_port
        _warn_removed_upstreams(row, upstreams)
    if is_shared:
        record_start(startup, SHARED_PROXY)
    else:
        record_start(startup, SIDECAR + instance, token_file_of(args))
    warn_about_upstream_ports(api, [spec.registration(0) for spec in upstreams])

    needs_ttl_check = not app_port and (registered_here or _has_check(api, instance, SIDECAR_CHECK))
    if needs_ttl_check:
        register_check(api, instance)

    app, node_address = _fetch_instance(api, instance)
    host = args.text("public-addr") or entry.public_address or app["Address"]
    public_port = args.number("public-port") or entry.public_port
    wraps_app = bool(args.rest)
    wanted: list[PortClaim] = []
    if namespace is None:
        if upstreams:
            startup = with_ports_of_other_nodes(startup, api, name, instance, registered_ports(row).values())
        wanted = [
            upstream_claim(spec.registration(spec.bind_port), instance, name, is_job=wraps_app) for spec in upstreams
        ]
        require_unclaimed(startup, [PortClaim(host, public_port, instance, name), *wanted], strict=is_shared)
        warn_of_held_ports(startup, wanted)
    return SidecarPlan(
        service=name,
        service_id=instance,
        app_port=app_port,
        protocol=entry.protocol,
        app_address=entry.app_address,
        config=entry.config,
        preserved_fields=preserved_fields(row) if row is not None and stays_registered else None,
        ports=sidecar_ports(startup, row, upstreams),
        standby_ports=standby_ports(startup, wanted),
        public=public_address(entry.config, host, public_port, node_address),
        upstreams=upstreams,
        serving=serving,
        drain_s=args.seconds("drain", 5.0),
        workers=workers,
        command=tuple(args.rest),
        wraps_app=wraps_app,
        deregister_app=registered_here and bool(args.rest),
        has_ttl_check=needs_ttl_check,
        namespace=namespace and replace(namespace, address=app["Address"] or node_address),
    )


@commands.add(
    "connect env",
    Flag("service-id", "the service instance that the sidecar serves", "ID", required=True),
    PRINT_JSON,
    *API_FLAGS,
    example="-service-id web-1",
)
@needs_own_agent(flag_values("service-id"))
def env(args: Args) -> None:
    """Print the environment variables with an app's upstream addresses."""
    instance = args.text("service-id")
    registration = fetch_registration(Api.of(args), f"{instance}-sidecar-proxy")
    if registration is None:
        raise CliError(
            f"no sidecar of {instance} is registered with this agent. Start it: lictor connect -service-id …"
        )

    upstreams = (registration.get("Proxy") or {}).get("Upstreams") or ()
    addresses = {
        str(upstream.get("UpstreamName") or upstream["DestinationName"]): address_for_app(
            upstream.get("LocalBindAddress") or LOOPBACK, int(upstream["LocalBindPort"])
        )
        for upstream in upstreams
    }
    variables = environment(addresses)
    if not print_if_json(args, variables):
        print("\n".join(shell_exports(variables)))


@commands.add(
    "connect proxy",
    Flag(
        "service", "the service to represent; if it is not registered, it is registered while the proxy runs", "NAME"
    ),
    Flag("service-addr", "address of the local app, for inbound calls", "HOST:PORT"),
    Flag("listen", "address of the mTLS listener (default: the first free port from 20000)", "HOST:PORT"),
    Flag("upstream", "listen on localhost:PORT for calls to SERVICE; may be repeated", "SERVICE:PORT", many=True),
    Flag("sidecar-for", "run this instance's registered sidecar, instead of using the flags above", "ID"),
    Flag("proxy-id", "the same, by the sidecar's own ID, which must end in -sidecar-proxy", "ID"),
    Flag("register", "register the proxy (always done)", switch=True),
    Flag("register-id", "with -service: use the instance SERVICE-SUFFIX, to run several on one agent", "SUFFIX"),
    Flag("log-level", "debug and trace enable debug logging; other levels have no effect", "LEVEL"),
    Flag("log-json", "log in JSON", switch=True),
    Flag("pprof-addr", "only prints a warning", "HOST:PORT"),
    *API_FLAGS,
    example="-service web -upstream db:5432",
)
def proxy(args: Args) -> int:
    """Run a sidecar with the flags of Consul's built-in proxy.

    lictor connect does the same and has more options.
    """
    return proxy_command.proxy(connect, args)
