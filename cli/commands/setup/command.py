"""``lictor setup``: start a new cluster with secure defaults, or join one. Every step can be repeated."""

import asyncio
import os
import socket
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

from cli.api.changes import JSON_FLAG, reporting_changes
from cli.api.client import Api
from cli.api.host_defaults import DATA_DIR_VARIABLE, agent_address, trusted_address
from cli.api.outage import missing_leader
from cli.commands.setup import backups, https, install, lockout
from cli.commands.setup.backups import RECOVERY_FILE
from cli.commands.setup.directory import DATA_DIR_FLAG, directory_of
from cli.commands.setup.dns import command as dns
from cli.commands.setup.services import sidecar_units
from cli.commands.setup.tokens import replace_management_token, valid_host_token
from cli.errors import AgentDown, CliError, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag, port
from cli.terminal.input.files import read_text
from cli.terminal.output import echo, note, one_line, print_json
from node.api.client.issued_tokens import create_host_token
from node.api.client.liveness import is_alive, pending_step
from node.backend.rpc.join import server_addresses, verify_token
from node.config.auto_join.lookup import look_up
from node.config.auto_join.sources import describe, is_source, parse_source
from node.config.consul.host import Interfaces, host_addresses
from node.config.consul.this_host import interfaces
from node.config.file import load_config, parse_config
from node.config.placement import detect_address, load_placed
from node.config.settings import RPC_PORT, SERVER, ClusterConfig, NodeConfig
from node.config.state_ownership import load_config_of, states_in
from node.config.toml_text import toml_of
from node.errors import ClonedHost, PkiError
from node.host.directory import DATA_DIR, Author, HostDirectory
from node.host.files import update_private, write_public
from node.host.host_tokens import DNS, MANAGEMENT, read_token, save_tokens, token_path
from node.host.join_addresses import read_join_addresses, save_join_addresses
from node.host.paths import exists, is_file, matching
from node.host.unfinished_setup import marking_setup
from node.host.units import (
    AGENT_UNIT,
    BACKUP_UNIT,
    LockedOut,
    NeedsOperator,
    Supervisor,
    Systemd,
    Unit,
    await_ready,
    configure_agent_unit,
    is_started,
    supervisor_of,
)
from node.host.users import as_owner
from node.migration.units.lictor_units import override_settings
from node.processes.startup.token_join import join_cluster
from node.security.tls.certificates import ensure_local_pki, require_node
from node.security.tls.join_tokens import JoinToken, parse_token
from node.server.membership import new_cluster
from raftstate.model.reason_codes import TOKEN_NOT_FOUND
from raftstate.model.values.address import host_port, split_host_port

SERVERS_MIN = 3
_PORTS = ("rpc-port", "http-port", "dns-port")
_FLAGS = (
    Flag("node", "this node's name (default: the hostname)", "NAME"),
    Flag("bind", "the address at which other hosts reach this one; needed if it has several", "ADDRESS"),
    DATA_DIR_FLAG,
    Flag("rpc-port", "a server's port for Raft and RPC (default 8300)", "PORT", parse=port),
    Flag("http-port", "the HTTP API's port on loopback (default 8500)", "PORT", parse=port),
    Flag("dns-port", "the DNS port on loopback (default 8600)", "PORT", parse=port),
    JSON_FLAG,
)

commands = Commands()


@commands.add(
    "setup server",
    *_FLAGS,
    Flag("datacenter", "the datacenter's name (default dc1)", "DC"),
    Flag("recovery-file", f"the recovery file, created if it does not exist (default {RECOVERY_FILE})", "FILE"),
    Flag("restore", "rebuild a lost cluster from this backup and its -recovery-file", "BACKUP"),
    example="-bind 10.0.0.1",
)
def server(args: Args) -> None:
    """Start a new cluster on this host, with random keys, ACLs that deny by default, DNS, backups and an audit log.

    Run it on the first server only: further servers use `lictor setup join`. It changes nothing when repeated, but
    starts what is not running.
    """
    directory = directory_of(args)
    install.switch_to_installed(directory)
    with reporting_changes(args, lambda: _state_of(directory)), marking_setup(directory, "server"):
        if _has_joined_as_server(args, directory):
            note("Note: this host is already a server of the cluster that it has joined")
            _resume(args, supervisor_of(directory), directory)
        else:
            _set_up_server(args, directory)


def _has_joined_as_server(args: Args, directory: Path) -> bool:
    """A playbook runs `server` on its first host, which may be any server once the original one is replaced."""
    with as_owner(directory):
        has_joined = HostDirectory(directory).author() is Author.JOIN
        return has_joined and not args.given("restore") and _load(args, directory)[1].is_server


def _set_up_server(args: Args, directory: Path) -> None:
    recovery_file = Path(args.text("recovery-file", RECOVERY_FILE)).absolute()
    backup = Path(args.text("restore")) if args.given("restore") else None
    restored_keys = backups.keys_in_backup(backup, recovery_file) if backup else {}
    with as_owner(directory):
        file = HostDirectory(directory).config
        if not exists(file):
            _require_empty(directory)
            if not backup:
                backups.warn_of_earlier_cluster(directory)
            _write_first_config(args, file)
        elif HostDirectory(directory).author() is not Author.SETUP:
            raise CliError(f"{directory} already belongs to a node that `lictor setup server` did not set up")
        config, node = _load(args, directory)
        is_new = not exists(HostDirectory(directory).states)
        if is_new:  # afterwards, new keys could not read the state
            backups.install_keys(directory, restored_keys)
            ensure_local_pki(config)
        if not exists(token_path(directory, MANAGEMENT)):
            save_tokens(directory, {MANAGEMENT: str(uuid.uuid4())})
    if not backup and backups.is_restore_pending(directory):
        raise CliError(f"a restore into {directory} has not finished: repeat this command with -restore BACKUP")
    supervisor = supervisor_of(directory)
    api = _start_agent(supervisor, directory, node)
    if is_new:  # a restore keeps this host's token only if the leader has stored it
        await_ready(
            supervisor, Unit(AGENT_UNIT), lambda: "" if valid_host_token(api, directory, MANAGEMENT) else "no token"
        )
    if backup:
        backups.restore(api, directory, backup, recovery_file)
    backups.ensure_recovery(api, recovery_file)
    _finish(api, supervisor, directory, node)
    echo(f"Commands on this host use the management token in {token_path(directory, MANAGEMENT)}. To add a host:")
    echo("  lictor join-token create -services NAME >join.token     # here; for a server: -role server")
    echo("  lictor setup join -token-file join.token                # there")


@commands.add(
    "setup join",
    Flag("token-file", "file with a join token, or - for standard input; needed only the first time", "FILE"),
    Flag(
        "join",
        "a server's address or DNS name, also for later, or an auto-join entry; may be repeated",
        "HOST:PORT",
        many=True,
    ),
    Flag(
        "rejoin", "if this host is a clone or is no longer accepted, move its state aside and join again", switch=True
    ),
    *_FLAGS,
    example="-token-file join.token",
)
def join(args: Args) -> None:
    """Join a cluster, as a client agent or a server according to the join token, and start the agent.

    The host gets an ACL token for DNS, and one for each service that the join token names. The command changes
    nothing when repeated, but starts what is not running. If the servers have all moved or been replaced, repeat it
    with -join.
    """
    directory = directory_of(args)
    install.switch_to_installed(directory)
    with reporting_changes(args, lambda: _state_of(directory)), marking_setup(directory, "join"):
        _set_up_member(args, directory)


def _set_up_member(args: Args, directory: Path) -> None:
    with as_owner(directory):
        has_joined = exists(HostDirectory(directory).config)
        if not has_joined:
            _require_empty(directory)
    servers = _given_servers(args)
    token_text = cache(partial(read_text, args.text("token-file")))  # a pipe can be read only once
    supervisor = supervisor_of(directory)
    if has_joined and args.boolean("rejoin") and args.given("token-file"):
        has_resumed = _resume_unless_rejoining(args, servers, _readable_token(token_text), directory)
    else:
        is_file = os.path.isfile(args.text("token-file"))  # a host that has joined does not wait for a pipe
        _save_server_addresses(servers, _readable_token(token_text) if is_file else None, directory)
        has_resumed = has_joined and _resume(args, supervisor, directory)
    if not has_resumed:
        _join(args, servers, token_text, directory, is_rejoin=has_joined)
        with as_owner(directory):
            _, node = _load(args, directory)
        _finish(_start_agent(supervisor, directory, node), supervisor, directory, node)
    if services := sorted(path.name for path in matching(HostDirectory(directory).tokens, "service/*")):
        echo(f"This host may run {', '.join(services)}. To add a service: lictor services add NAME -port PORT")


@commands.add("setup rotate-token", DATA_DIR_FLAG, example="-data-dir /var/lib/lictor")
def rotate_token(args: Args) -> None:
    """Replace this server's management token, and delete its old ones."""
    directory = directory_of(args)
    with as_owner(directory):
        if not exists(file := token_path(directory, MANAGEMENT)) or not agent_address(directory):
            raise CliError(f"{file} does not exist: run this on a server that `lictor setup` has set up")
        config, _ = _load(args, directory)
        api = Api(trusted_address(), token=read_token(directory, MANAGEMENT))

    def load_token() -> None:
        if config.acl_token_file:  # the agent accepts the token that it last read from this file
            api.agent.reload()

    replace_management_token(api, directory, load_token)
    echo(f"Replaced the management token in {file}")


@commands.add(
    "setup https",
    *https.FLAGS,
    Flag("remove", "turn HTTPS off", switch=True),
    Flag("json", "print JSON", switch=True),
    DATA_DIR_FLAG,
    example="-name mesh.example",
)
def setup_https(args: Args) -> None:
    """Serve this host's API and web UI over HTTPS, with a certificate that renews automatically.

    The node CA signs the certificate, unless the node has its own. The agent restarts if its configuration changes,
    which does not affect mesh traffic.
    """
    directory = directory_of(args)
    with as_owner(directory):
        if not agent_address(directory):
            raise CliError(f"{directory} was not set up by `lictor setup`: set https_port in the node's cluster.toml")
        is_migrated = https.is_migrated(directory)
        config, node = _load(args, directory)
        keys = https.wanted_keys(args, node)
        is_changed = https.configure(keys, config, node)
        config, node = _load(args, directory)
        ca_pem = https.ca_file(config).read_text()
    supervisor = supervisor_of(directory)
    if is_migrated:
        override_settings({f"node.{key}": value for key, value in keys.items()})
        supervisor.start(Unit(AGENT_UNIT), restart=is_changed)
    else:
        _start_agent(supervisor, directory, node, restart=is_changed)
    ca_file = "" if node.https_cert_file else str(https.ca_file(config))
    url = ""
    if node.https_port:
        await_ready(supervisor, Unit(AGENT_UNIT), lambda: https.handshake_problem(node, ca_pem))
        url = f"https://{host_port(https.reachable_host(config, node, ca_pem), node.https_port)}"
    if args.boolean("json"):
        print_json({"Changed": is_changed, "Address": url, "CAFile": ca_file})
        return
    state = f"serves the API at {url}, and the web UI at {url}/ui/" if url else "does not serve HTTPS"
    echo(f"{node.name} {state}" if is_changed else f"No changes: {node.name} {state}")
    if url:
        trust = f"a copy of {ca_file}" if ca_file else f"the CA that signed {node.https_cert_file}"
        echo(f"Clients need a token, and {trust}")


def _state_of(directory: Path) -> object:
    """Return what `server` and `join` may change on this host."""
    host = HostDirectory(directory)
    with as_owner(directory):
        if not exists(host.config):
            return None
        paths = (host.config, host.join_addresses, *matching(host.tokens, "*"))
        files = {path: path.read_bytes() for path in paths if is_file(path)}
    supervisor = supervisor_of(directory)
    units = [Unit(AGENT_UNIT), *sidecar_units(directory).values()]
    units += [Unit(BACKUP_UNIT)] if token_path(directory, MANAGEMENT) in files else []
    return files, [is_started(supervisor, unit) for unit in units], backups.is_restore_pending(directory)


def _given_servers(args: Args) -> list[str]:
    """Return the ``HOST:PORT`` of each ``-join``, and of each server that an auto-join entry finds now."""
    servers = []
    for entry in args.texts("join"):
        if not is_source(entry):
            servers.append(entry)
        elif found := asyncio.run(look_up(parse_source(entry), os.environ)):
            servers += [host_port(*split_host_port(address, RPC_PORT)) for address in found]
        else:
            note(f"Note: auto-join with {describe(entry)} found no addresses")
    server_addresses(servers)
    return servers


def _save_server_addresses(servers: list[str], token: JoinToken | None, directory: Path) -> None:
    """Tell the agent where else to look for its servers, in case all those that it knows are gone."""
    addresses = [*servers, *(token.servers if token is not None else ())]
    if addresses:
        with as_owner(directory):
            save_join_addresses(directory, addresses)


def _readable_token(token_text: Callable[[], str]) -> JoinToken | None:
    with suppress(UserFacingError, PkiError):  # the join reports this; a host that has joined needs no token
        return parse_token(token_text())
    return None


def _resume_unless_rejoining(args: Args, servers: list[str], token: JoinToken | None, directory: Path) -> bool:
    """Like `_resume`, for ``-rejoin``. The host does not keep the addresses of a cluster that it may not join."""
    with as_owner(directory):
        earlier_addresses = read_join_addresses(directory)
    _save_server_addresses(servers, token, directory)
    try:
        return _resume(args, supervisor_of(directory), directory, token, servers)
    except lockout.TokenOfOtherCluster:
        with as_owner(directory):
            save_join_addresses(directory, earlier_addresses)
        raise


def _resume(
    args: Args, supervisor: Supervisor, directory: Path, token: JoinToken | None = None, servers: Sequence[str] = ()
) -> bool:
    """Start a host that has joined. Return False if it is locked out and may join again. Raises UserFacingError."""
    try:
        lockout.reject_copy(directory)
        with as_owner(directory):
            config, node = _load(args, directory)
        if token is not None and lockout.is_token_of_refused_servers(token, servers, config, node, directory):
            return False
        api = _start_agent(supervisor, directory, node, joined=config)
    except LockedOut, ClonedHost:
        if args.boolean("rejoin"):
            return False
        raise
    if token is not None:
        lockout.reject_token_of_other_cluster(token, servers, api.raft.voters().fetch(), config, node)
    if args.given("token-file"):
        note(f"Note: {node.name} has already joined, so the join token was not used")
    _finish(api, supervisor, directory, node)
    return True


def _join(args: Args, servers: list[str], token_text: Callable[[], str], directory: Path, *, is_rejoin: bool) -> None:
    if not args.given("token-file"):
        raise UsageError(
            "lictor setup join: -token-file is missing. Create one on a server: lictor join-token create"
        )
    token = parse_token(token_text())
    if not token.id:
        raise CliError("this join token is not a stored one: create it with lictor join-token create -name NAME")
    if args.given("rpc-port") and token.role != SERVER:
        raise UsageError("lictor setup join: -rpc-port is for servers, and this join token is for a client agent")
    addresses = server_addresses(servers)
    settings = _ports(args) | ({"advertise_address": args.text("bind")} if args.given("bind") else {})
    if is_rejoin:  # a host that cannot join keeps its state and its processes
        asyncio.run(verify_token(server_addresses(dict.fromkeys((*servers, *token.servers)), is_stored=True), token))
    if isinstance(supervisor_of(directory), Systemd):  # fail before the token is used
        _configure_unit(directory, _node_name(args))
    if is_rejoin:
        lockout.reset(supervisor_of(directory), directory)
    with as_owner(directory):
        asyncio.run(join_cluster(addresses, token, _node_name(args), directory, settings, note))


def _node_name(args: Args) -> str:
    return args.text("node") or socket.gethostname()


def _ports(args: Args) -> dict[str, Any]:
    if args.given("http-port") and not args.number("http-port"):
        raise UsageError("lictor setup: -http-port cannot be 0, because this host's commands need the HTTP API")
    return {name.replace("-", "_"): args.number(name) for name in _PORTS if args.given(name)}


def _require_empty(directory: Path) -> None:
    if found := [name for name in ("data", "raft", "serf") if exists(directory / name)]:
        raise CliError(
            f"{directory / found[0]} holds a node's state: move it away, or choose another -data-dir. If this host "
            "has only lost its cluster.toml, restore that file instead"
        )


def only_address(host: Interfaces) -> str:
    """Return the one address at which other hosts can reach this one, preferring IPv4. Raises UsageError."""
    usable = [
        item.address
        for item in host_addresses(host)
        if "up" in item.interface.flags and not (item.address.is_loopback or item.address.is_link_local)
    ]
    ipv4 = [item for item in usable if item.version == 4]
    addresses = [str(address) for address in ipv4 or usable]
    if len(addresses) != 1:
        found = f"several addresses ({', '.join(addresses)})" if addresses else "no network address"
        raise UsageError(f"lictor setup server: this host has {found}: choose one with -bind ADDRESS")
    return addresses[0]


def _write_first_config(args: Args, file: Path) -> None:
    name = _node_name(args)
    require_node(name, SERVER)
    cluster = {
        "datacenter": args.text("datacenter", "dc1"),
        **HostDirectory(file.parent).layout,
        "acl_enabled": True,
        "acl_token_file": str(token_path(Path(), MANAGEMENT)),
    }
    node = {"role": SERVER, "bind_address": args.text("bind") or only_address(interfaces()), **_ports(args)}
    tables: dict[str, dict[str, Any]] = {
        "cluster": cluster,
        "federation": {"share_acls": True},
        "audit_log": {"enabled": True},
        "nodes": {name: node},
    }
    text = f"{Author.SETUP}\n{toml_of(tables)}"
    parse_config(text, file)
    write_public(file, text.encode())


def _load(args: Args, directory: Path) -> tuple[ClusterConfig, NodeConfig]:
    """Return this host's configuration. Raises UsageError if a flag contradicts it."""
    file = HostDirectory(directory).config
    name = _own_name(args, file)
    detect_address(load_placed(file, name))
    config = load_placed(file, name).cluster
    node = config.node(name)
    actual = {"node": node.name, "bind": node.advertise_address, "datacenter": config.datacenter}
    actual |= {flag: str(getattr(node, flag.replace("-", "_"))) for flag in _PORTS}
    for flag, value in actual.items():
        if args.given(flag) and args.text(flag) != value:
            raise UsageError(f"lictor setup: this host is already set up with -{flag} {value}: change it in {file}")
    return config, node


def _own_name(args: Args, file: Path) -> str:
    """Return this host's node name. Its state follows a new hostname, and its section may have been renamed."""
    config = load_config(file)
    with_state = [state.name for state in states_in(config.data_dir)]
    if len(with_state) == 1 and with_state[0] in load_config_of(file, with_state[0]).nodes:
        return with_state[0]
    with_key = [name for name in config.nodes if exists(config.tls_dir / f"{name}-key.pem")]
    if len(with_key) > 1:
        return _node_name(args)
    return with_key[0] if with_key else list(config.nodes)[-1]  # setup writes this host's own section last


def _agent_arguments(directory: Path, name: str) -> tuple[str, ...]:
    return "-config", str(HostDirectory(directory).config), "-node", name


def _configure_unit(directory: Path, name: str) -> None:
    configure_agent_unit(_agent_arguments(directory, name), _agent_arguments(DATA_DIR, socket.gethostname()))


def _start_agent(
    supervisor: Supervisor,
    directory: Path,
    node: NodeConfig,
    *,
    restart: bool = False,
    joined: ClusterConfig | None = None,
) -> Api:
    """Start the agent, and wait until it is ready. Return its API, with the host's best token.

    ``joined``: the configuration of a host that has joined earlier, and may have been locked out since.
    """
    with as_owner(directory):
        if agent_address(directory) != node.http_endpoint:
            _require_free(node)
        update_private(HostDirectory(directory).api_address, f"{node.http_endpoint}\n".encode())
        token = read_token(directory, MANAGEMENT) or read_token(directory, DNS)
        has_run = node.data_dir in states_in(node.data_dir.parent)
    if isinstance(supervisor, Systemd) and not has_run:  # afterwards, a new hostname renames the node
        _configure_unit(directory, node.name)
    unit = Unit(AGENT_UNIT, ("agent", *_agent_arguments(directory, node.name)))

    def reject_if_locked_out() -> None:
        lockout.reject_copy(directory)  # the agent may just have found that out
        if joined is not None:
            lockout.reject_if_locked_out(joined, node, directory)

    try:
        supervisor.start(unit, restart=restart)
    except UserFacingError:
        reject_if_locked_out()
        raise

    def problem() -> str:
        api = Api(trusted_address(), wait_s=1.0, token=token)
        lockout.reject_copy(directory)
        try:
            name = _catalog_name(api, directory, node) if has_run else node.name
            is_listed = is_alive(api, name)
        except UserFacingError as error:
            is_starting = isinstance(error, AgentDown) and not supervisor.failure(unit)
            if not is_starting:
                reject_if_locked_out()
            if not isinstance(error, AgentDown):
                _reject_missing_data(directory, node)
            if joined is not None and error.reason == TOKEN_NOT_FOUND:
                raise LockedOut(lockout.TOKEN_DELETED) from None
            raise
        if not is_listed:
            reject_if_locked_out()
            _reject_missing_data(directory, node)
            return "the cluster does not list it as alive"
        return pending_step(api)

    try:
        await_ready(supervisor, unit, problem)
    except NeedsOperator:
        raise
    except UserFacingError:
        if not supervisor.failure(unit):
            _reject_missing_leader(Api(trusted_address(), token=token))
        raise
    return Api(trusted_address(), token=token)


def _reject_missing_data(directory: Path, node: NodeConfig) -> None:
    """Raise NeedsOperator if the running agent refuses to start a new cluster."""
    with as_owner(directory):
        if new_cluster.is_waiting(node):
            reason = new_cluster.refusal(load_placed(HostDirectory(directory).config, node.name).cluster, node)
            raise NeedsOperator(f"{AGENT_UNIT} is running, but is not ready: {reason}")


def _reject_missing_leader(api: Api) -> None:
    """Raise UserFacingError with the agent's own explanation, if it runs and has no leader."""
    if reason := missing_leader(api):
        text = f"{AGENT_UNIT} is running, but is not ready: {one_line(reason.text)}"
        raise CliError(f"{text}\nTo fix it: {one_line(reason.remedy)}")


def _catalog_name(api: Api, directory: Path, node: NodeConfig) -> str:
    """Return the name under which the cluster lists this host. It may be about to follow a new hostname."""
    with as_owner(directory):
        ids = [file.read_text(errors="replace").strip() for file in matching(directory, "data/*/agent/node-id")]
    rows = api.catalog.nodes().fetch()
    return next((str(row["Node"]) for row in rows if row["ID"] in ids), node.name)


def _require_free(node: NodeConfig) -> None:
    """Raise UserFacingError if another program has the API's port."""
    try:
        socket.create_server((node.http_address, node.http_port)).close()
    except OSError as error:
        raise CliError(
            f"cannot use {node.http_endpoint} for the HTTP API ({os.strerror(error.errno or 0)}): stop the program "
            "that has it, or change http_port in cluster.toml, and repeat this command"
        ) from None


def _finish(api: Api, supervisor: Supervisor, directory: Path, node: NodeConfig) -> None:
    echo(f"{node.name} is running as a {'server' if node.is_server else 'client agent'} at {node.advertise_address}")
    if node.is_server:
        if api.token and not valid_host_token(api, directory, DNS):
            secret = create_host_token(api, directory, DNS, {"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]})
            api.agent.set_token("dns", secret)
        backups.schedule_backups(api, supervisor, directory)
    for instance, unit in sidecar_units(directory).items():
        supervisor.start(unit)
        echo(f"The sidecar of {instance} is started. Its log: {supervisor.log_of(unit)}")
    if node.is_server and (count := len(api.raft.voters().fetch())) < SERVERS_MIN:
        note(
            f"Warning: the cluster has {count} of the {SERVERS_MIN} servers that it needs to survive the loss of one"
        )
    if supervisor.note:
        note(f"Note: {supervisor.note}")
    if directory != DATA_DIR:
        note(f"Note: for other commands to find this agent, run: export {DATA_DIR_VARIABLE}={directory}")


commands |= dns.commands | install.commands
