"""``lictor services add`` and ``remove``: a service's registration, ACL token and sidecar in one step.

When a service changes, the health checks of its old port follow ``-port``, and an upstream that stays keeps its
settings.
"""

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, cast

from cli.api.changes import JSON_FLAG, AlreadyAbsent, reporting, reporting_changes
from cli.api.client import API_FLAGS, Api
from cli.api.host_defaults import DATA_DIR_VARIABLE, TOKEN_VARIABLE, agent_address, proxy_token_file
from cli.api.own_agent import needs_own_agent
from cli.commands.catalog import services
from cli.commands.setup import permissions
from cli.commands.setup.directory import DATA_DIR_FLAG, directory_of
from cli.commands.setup.tokens import fetch_service_token, node_name, service_grant, valid_host_token
from cli.errors import CliError, Rejected, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag, duration, port
from cli.terminal.output import echo, note
from node.api.client.issued_tokens import create_host_token
from node.host.directory import HostDirectory
from node.host.directory_lock import directory_lock
from node.host.files import update_private
from node.host.host_tokens import (
    MANAGEMENT,
    file_name_problem,
    instance_token,
    instances_with_tokens,
    read_token,
    service_token,
    token_path,
)
from node.host.paths import exists, matching
from node.host.stored_files import read_stored_text
from node.host.units import StartFailed, Systemd, Unit, await_ready, is_started, sidecar_unit_name, supervisor_of
from node.host.users import as_owner
from raftstate.model.reason_codes import ACLS_DISABLED, PERMISSION_DENIED
lazy from cli.commands.setup.definition import Definition, apply_flags
lazy from node.api.client import results
lazy from node.api.client.results import AgentServiceRow, UpstreamRow
lazy from node.processes.sidecar.ports import require_unclaimed, standby_ports, upstream_claim
lazy from node.processes.sidecar.registered import as_proxy_service
lazy from node.processes.sidecar.startup import fetch_startup
lazy from raftstate.model.proxy.local_sidecars import PortClaim
lazy from raftstate.model.proxy.sidecar_facts import DownReason, facts_in
lazy from raftstate.model.rows.catalog import Check
lazy from raftstate.model.values.clusters import federated_datacenter, peer_of, split_qualified_name

SIDECAR_PORTS = range(20000, 21000)
SHARED_UNIT = "lictor-shared-proxy"
SHARED_DIRECTORY = "shared-proxy"
"""In the data directory: a file for each instance that was added with ``-shared``, with the name of its service."""
_ID = Flag("id", "the instance's id, unique on this host (default: the name)", "ID")
_FLAGS = tuple(flag for flag in API_FLAGS if flag.name in ("token", "token-file", "wait"))

commands = Commands()


def _upstream(text: str) -> dict[str, Any]:
    """Parse ``-upstream``. An empty value stands for none."""
    if not text:
        return {}
    destination, _, number = text.rpartition(":")
    name, cluster = split_qualified_name(destination)
    if not name or not number.isdigit() or not port(number):
        raise ValueError("SERVICE:LOCAL_PORT, such as api:21000, api@dc2:21000 or api@eu.peer:21000")
    if "@" in name:
        note(f"Warning: {name} names no datacenter or peer, so it is taken for the name of a local service")
    location = {"Datacenter": federated_datacenter(cluster), "DestinationPeer": peer_of(cluster)}
    return {"DestinationName": name, "LocalBindPort": port(number), **location}


def _host(args: Args, *names: str) -> tuple[Path, Api]:
    """Return this host's data directory and its agent's API."""

    if problem := next(filter(None, map(file_name_problem, names)), ""):
        raise UsageError(problem)
    directory = directory_of(args)
    if not (address := agent_address(directory)):
        raise CliError(
            f"{directory} was not set up by `lictor setup`, or this user cannot read it. Run this as root, set "
            f"{DATA_DIR_VARIABLE}, or use `lictor services register` and `lictor connect`"
        )
    return directory, Api.of(args.with_defaults({"http-addr": address}))


_DEFINITION_FLAGS = (
    Flag("port", "the app's port on 127.0.0.1 (default: it accepts no connections)", "PORT", parse=port),
    Flag("upstream", "a service, SERVICE@DATACENTER or SERVICE@PEER.peer that the app calls at this port of "
         "127.0.0.1; may be repeated", "SERVICE:PORT", parse=_upstream, many=True),
    Flag("tag", "a tag; may be repeated", "TAG", many=True),
    Flag("meta", "metadata; may be repeated", "KEY=VALUE", many=True),
    Flag("check-http", "an HTTP health check: a path on the app's port, or a URL", "PATH|URL"),
    Flag("check-grpc", "a gRPC health check: / or /SERVICE on the app's port, or HOST:PORT[/SERVICE]", "TARGET"),
    Flag("check-tcp", "a TCP health check, in addition to that of the app's port", "HOST:PORT"),
    Flag("check-interval", "how often the health checks run (default 10s)", "TIME", parse=duration),
    Flag("sidecar-port", "the sidecar's mTLS port (default: the first free port from 20000)", "PORT", parse=port),
)  # fmt: skip


@commands.add(
    "services add",
    _ID,
    *_DEFINITION_FLAGS,
    Flag("shared", "run its sidecar in this host's shared proxy, instead of a process of its own", switch=True),
    JSON_FLAG,
    DATA_DIR_FLAG,
    *_FLAGS,
    arguments="NAME|FILE",
    example="web -port 8080 -check-http /health -upstream api:21000",
)
def add(args: Args) -> None:
    """Register a service on this host, and start its sidecar with a token for that service alone.

    Repeat the command to change the service. Flags change only what they name, and an empty value removes it. A
    definition file (.hcl, .json, or - for standard input) replaces the whole definition.

    The token comes from the host's join token. For another service, first run `lictor services allow` on a server.
    """
    definitions = _definitions(args)
    instances = [definition.app.service_id() for definition in definitions]
    directory, _ = _host(args, *instances)
    with reporting_changes(args, lambda: _state_of(directory, instances)):
        for definition in definitions:
            apply_flags(definition, args)
            _add(args, definition)


def _state_of(directory: Path, instances: list[str]) -> object:
    """Return what `add` may change about these instances."""
    from cli.commands.setup.definition import effective_definition

    with as_owner(directory):
        registrations = [effective_definition(directory, instance) for instance in instances]
    supervisor = supervisor_of(directory)
    units = sidecar_units(directory)
    return registrations, [instance in units and is_started(supervisor, units[instance]) for instance in instances]


def _definitions(args: Args) -> list[Definition]:
    """Return the definitions that the flags apply to."""
    from cli.commands.setup.definition import current_definition, definitions_in_file

    name = args.positional[0]
    if not _is_file(directory_of(args), name):
        instance = args.text("id", name)
        directory, _ = _host(args, name, instance)
        with as_owner(directory):
            return [current_definition(directory, name, instance)]
    definitions = list(definitions_in_file(name))
    args.reject((_ID, *_DEFINITION_FLAGS) if len(definitions) > 1 else (_ID,), f"set this in {name}")
    return definitions


def _is_file(directory: Path, argument: str) -> bool:
    """Whether an argument names a definition file, and not one of this host's services."""
    if argument == "-" or "/" in argument:
        return True
    return (
        argument.endswith((".hcl", ".json"))
        and proxy_token_file(HostDirectory(directory).tokens, argument, "") is None
    )


def _add(args: Args, definition: Definition) -> None:
    from node.processes.sidecar.registered import as_proxy_service, fetch_registration, upstreams_of
    from node.processes.sidecar.upstreams import merge

    name = definition.app.name
    instance = definition.app.service_id()
    sidecar_id = f"{instance}-sidecar-proxy"
    directory, api = _host(args, name, instance)
    upstreams = definition.upstreams()
    partial_row = cast("AgentServiceRow", {"ID": instance, "Proxy": {"Upstreams": upstreams}})
    merge(as_proxy_service(partial_row).upstreams)  # validates
    with directory_lock(directory):  # or two commands would both find a port free, or a token missing
        api = api.copy_with(token=_service_token(api, directory, name))
        shared = _is_shared(args, directory, instance)
        supervisor = supervisor_of(directory)
        unit = _shared_unit(directory) if shared else _unit(directory, instance)
        before = fetch_registration(api, sidecar_id)
        record = _shared_file(directory, instance) if shared else token_path(directory, instance_token(instance))
        with as_owner(directory):
            was_added = exists(record)
        sidecar_port = args.number("sidecar-port") or definition.sidecar.port or (before["Port"] if before else 0)
        held = []
        if before and not supervisor.failure(unit):
            held = _listeners(before["Port"], upstreams_of(before))
        elif not before and was_added and is_started(supervisor, unit):  # the agent has lost its data
            held = _listeners(sidecar_port, upstreams)
        sidecar_port = _choose_ports(api, definition, sidecar_port, {number for _, number in held})
        # Before the registration: a running shared proxy leaves an instance alone if it has a token file.
        with _recorded(directory, record, name if shared else api.token) as is_new_record:
            api.agent.register_service(definition.registration(sidecar_port), replace_checks=True)
    if shared or is_new_record:
        supervisor.start(unit, restart=not shared)  # a shared proxy follows the registration
    elif _settings(before) != _settings(fetch_registration(api, sidecar_id)):
        supervisor.reload(unit)
    else:
        supervisor.start(unit)
    await_ready(supervisor, unit, lambda: _sidecar_problem(api, sidecar_id))
    echo(f"Service {name} is registered. Its sidecar accepts calls on port {sidecar_port}")
    for upstream in upstreams_of(fetch_registration(api, sidecar_id)):
        _print_upstream(api, name, upstream)
    if supervisor.note:
        note(f"Note: {supervisor.note}")


def _choose_ports(api: Api, definition: Definition, sidecar_port: int, held: set[int]) -> int:
    """Return the sidecar's port, choosing one for 0. Raises UserFacingError unless all of its ports are available."""
    name = definition.app.name
    instance = definition.app.service_id()
    startup = fetch_startup(api, name, instance)
    wanted = [upstream_claim(item, instance, name) for item in definition.upstreams()]
    taken = {definition.app_port, *(claim.port for claim in (*wanted, *startup.claimed_ports))}
    sidecar_port = sidecar_port or _free_port(api, taken)
    require_unclaimed(startup, [PortClaim("0.0.0.0", sidecar_port, instance, name), *wanted], strict=True)
    listeners = _listeners(sidecar_port, definition.upstreams())
    _require_free(listeners, (definition.app_host, definition.app_port), held | standby_ports(startup, wanted))
    return sidecar_port


def _print_upstream(api: Api, service: str, upstream: UpstreamRow) -> None:
    destination = upstream["DestinationName"]
    address = f"{upstream.get('LocalBindAddress') or '127.0.0.1'}:{upstream.get('LocalBindPort')}"
    if peer := upstream.get("DestinationPeer"):
        echo(f"  {destination}@{peer}.peer is at {address}")
        echo(f"  {peer} must export {destination}, and allow these calls: see docs/tasks/cluster-peering.md")
        return
    datacenter = f"@{upstream['Datacenter']}" if upstream.get("Datacenter") else ""
    echo(f"  {destination}{datacenter} is at {address}")
    if datacenter or not _may_call(api, service, destination):
        echo(f"  To allow these calls, run on a server: lictor intentions create {service} {destination}")


def _may_call(api: Api, service: str, destination: str) -> bool:
    """Whether the intentions are known to allow these calls, or some of their requests."""
    try:
        result = api.intentions.check(service, destination).fetch()
    except UserFacingError:
        return False
    return result["Allowed"] or "ByRequest" in result


@commands.add("services remove", JSON_FLAG, DATA_DIR_FLAG, *_FLAGS, arguments="ID", example="web")
@needs_own_agent(lambda args: args.positional)
def remove(args: Args) -> None:
    """Stop the sidecar of an instance that `lictor services add` has added, and deregister it.

    On a server, this also deletes the token of a service that has no other instance there.
    """
    with reporting(args):
        _remove(args, args.positional[0])


def _remove(args: Args, instance: str) -> None:
    from node.processes.sidecar.registered import fetch_registration

    directory, api = _host(args, instance)
    shared_file = _shared_file(directory, instance)
    with as_owner(directory):
        service = read_stored_text(shared_file, "Correct the service's name in it")
        token_file = token_path(directory, service_token(service) if service else instance_token(instance))
        if exists(token_file) and not (args.given("token") or args.given("token-file")):
            api = api.copy_with(token=read_stored_text(token_file, "Pass a token with -token-file"))
        was_added = bool(service) or exists(token_file)
    registration = fetch_registration(api, instance)
    if not (registration or was_added):
        raise AlreadyAbsent(f"no instance called {instance} is registered on this host. See: lictor services list")
    supervisor = supervisor_of(directory)
    redirect = Unit(f"lictor-redirect@{instance}.service")
    if isinstance(supervisor, Systemd) and supervisor.is_enabled(redirect):
        supervisor.stop(redirect)
        echo(f"Stopped {redirect.name}, and any unit that requires it")
    if not service:
        supervisor.stop(Unit(sidecar_unit_name(instance)))
    if registration is not None:
        api.agent.deregister_service(instance)
    with as_owner(directory):
        (shared_file if service else token_file).unlink(missing_ok=True)
    echo(f"Removed service: {instance}")
    if registration is not None:
        try:
            _remove_unused_token(args, directory, registration["Service"], is_draining=bool(service))
        except UserFacingError as error:
            note(f"Warning: the token of {registration['Service']} was not deleted: {error}")


def _remove_unused_token(args: Args, directory: Path, service: str, *, is_draining: bool) -> None:
    """Delete a service's token after its last instance, if this host can create another one.

    On a client, the token is also the permission to add the service again. A shared proxy needs it to drain.
    """
    if file_name_problem(service):
        return
    with as_owner(directory):
        secret, management = (read_token(directory, name) for name in (service_token(service), MANAGEMENT))
    api = _host(args)[1]
    if not secret or any(row["Service"] == service for row in api.agent.services().fetch().values()):
        return
    if is_draining or not management:
        advice = f"lictor services disallow {service} -node {node_name(directory)}"
        note(f"Note: this host keeps its token for {service}. To delete it, run on a server: {advice}")
        return
    accessor_id = api.copy_with(token=secret).acl.own_token().fetch()["AccessorID"]
    api.copy_with(token=management).acl.tokens.delete(accessor_id)
    with as_owner(directory):
        token_path(directory, service_token(service)).unlink()
    echo(f"Deleted this host's token for {service}")


def sidecar_units(directory: Path) -> dict[str, Unit]:
    """Return the sidecars of the instances that were added on this host, by instance."""
    with as_owner(directory):
        instances = instances_with_tokens(directory)
        shared = sorted(path.name for path in matching(directory / SHARED_DIRECTORY, "*"))
    units = {instance: _unit(directory, instance) for instance in instances}
    return units | dict.fromkeys(shared, _shared_unit(directory))


def _shared_file(directory: Path, instance: str) -> Path:
    return directory / SHARED_DIRECTORY / instance


def _is_shared(args: Args, directory: Path, instance: str) -> bool:
    """Return whether an instance uses the shared proxy. Raises UserFacingError if the flag would change that."""
    with as_owner(directory):
        was_shared = exists(_shared_file(directory, instance))
        has_own = exists(token_path(directory, instance_token(instance)))
    shared = args.boolean("shared") if args.given("shared") else was_shared
    if has_own if shared else was_shared:
        where = "its own sidecar" if has_own else "the shared proxy"
        raise CliError(f"{instance} uses {where}. To change that, first run: lictor services remove {instance}")
    return shared


@contextmanager
def _recorded(directory: Path, file: Path, text: str) -> Iterator[bool]:
    """Write a private file, and yield whether it has changed. If the block fails, the change is undone."""
    content = f"{text}\n".encode()
    with as_owner(directory):
        before = file.read_bytes() if exists(file) else None
        HostDirectory(directory).tokens.mkdir(mode=0o700, exist_ok=True)
        update_private(file, content)
    try:
        yield before != content
    except UserFacingError:
        with as_owner(directory):
            if before is None:
                file.unlink()
            else:
                update_private(file, before)
        raise


def _shared_unit(directory: Path) -> Unit:
    arguments = ("connect", "-all", "-http-addr", agent_address(directory))
    return Unit(SHARED_UNIT, arguments, {DATA_DIR_VARIABLE: str(directory)})


def _unit(directory: Path, instance: str) -> Unit:
    environment = {TOKEN_VARIABLE: str(token_path(directory, instance_token(instance)))}
    arguments = ("connect", "-sidecar-for", instance, "-http-addr", agent_address(directory))
    return Unit(sidecar_unit_name(instance), arguments, environment)


def _service_token(api: Api, directory: Path, service: str) -> str:
    """Return this host's token for a service, creating it if ``api`` may; empty if ACLs are disabled."""
    name = service_token(service)
    try:
        return (
            valid_host_token(api, directory, name)
            or fetch_service_token(api, directory, service)
            or create_host_token(api, directory, name, service_grant(service))
        )
    except Rejected as error:
        if error.reason == ACLS_DISABLED:
            return ""
        if error.reason != PERMISSION_DENIED:
            raise
        raise CliError(
            f"this host may not run {service}: its join token did not name that service, or its token was deleted. "
            f"To allow it, run on a server: lictor services allow {service} -node {node_name(directory)}"
        ) from None


def _listeners(sidecar_port: int, upstreams: Sequence[UpstreamRow]) -> list[tuple[str, int]]:
    fixed = [item for item in upstreams if item.get("LocalBindPort")]
    return [
        ("", sidecar_port),
        *((item.get("LocalBindAddress") or "127.0.0.1", item["LocalBindPort"]) for item in fixed),
    ]


def _bind_problem(host: str, number: int) -> str:
    try:
        socket.create_server((host, number), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError as error:
        return os.strerror(error.errno or 0)
    return ""


def _require_free(listeners: list[tuple[str, int]], app: tuple[str, int], held: set[int]) -> None:
    """Raise UserFacingError unless a sidecar can listen on these addresses. ``held``: the ports that it has now."""
    for host, number in listeners:
        users = [other for other, port in (app, *listeners) if port == number and host in ("", other)]
        problem = "this service would use it twice" if len(users) > 1 else ""
        if problem := problem or ("" if number in held else _bind_problem(host, number)):
            raise CliError(f"the sidecar cannot use port {number} ({problem}), so nothing was changed")


def _free_port(api: Api, taken: set[int]) -> int:

    taken = taken | {row["Port"] for row in api.agent.services().fetch().values()}
    for number in SIDECAR_PORTS:
        if number not in taken and not _bind_problem("", number):
            return number
    raise CliError("no port from 20000 to 20999 is free for the sidecar: choose one with -sidecar-port")


def _settings(sidecar: AgentServiceRow | None) -> object:
    """Return the part of a sidecar's registration that it reads only when it starts."""
    try:
        return sidecar and as_proxy_service(sidecar)
    except UserFacingError:  # no sidecar can be running with these
        return None


def _sidecar_problem(api: Api, sidecar_id: str) -> str:
    """Return why a sidecar cannot serve yet. The app's health does not count: it may be drained, or start later."""
    checks = api.agent.checks().fetch().values()
    own = [
        check
        for check in checks
        if check["ServiceID"] == sidecar_id and check["Type"] not in ("alias", "maintenance")
    ]
    failing = [check for check in own if check["Status"] == "critical"]
    problem = "; ".join(f"{check['Name']}: {check['Output']}" for check in failing)
    if any(map(_reports_failed_start, failing)):
        raise StartFailed(problem)
    return problem


def _reports_failed_start(row: results.Check) -> bool:
    check = Check(node="", check_id=row["CheckID"], output=row["Output"], definition=row["Definition"] or {})
    facts = facts_in(check)
    return facts is not None and facts.down_reason is DownReason.START_FAILED


commands |= services.commands | permissions.commands
