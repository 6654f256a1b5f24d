"""``lictor migrate``: moves a datacenter from a running Consul, one host at a time."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cli.api.client import API_FLAGS, Api
from cli.api.connection import given_token, resolve_token
from cli.commands.from_consul.command import SOURCE_FLAGS, source_api
from cli.commands.migrate import finish as finishing
from cli.commands.migrate.check import check_migration, has_mesh
from cli.commands.migrate.early_join import parse_flags
from cli.commands.migrate.hooks import Hook
from cli.commands.migrate.host import HostMove
from cli.commands.migrate.link import link, print_findings
from cli.commands.migrate.mirror import KEY_NOTICE, mirror_until_end
from cli.commands.migrate.programs import Programs, ShellCommands, Side
from cli.commands.migrate.units import lictor_host
from cli.commands.migrate.units import procedures as on_server
from cli.commands.migrate.units.client import ClientUnits
from cli.commands.setup.backups import RECOVERY_FILE
from cli.errors import EXIT_FAILED, CliError, PermanentError, UsageError
from cli.terminal.flags import Args, Commands, Flag, duration
from cli.terminal.output import echo
from cli.terminal.rows import PRINT_JSON, print_if_json
from node.errors import NodeError
from node.migration import handover
from node.migration.clusters import Consul, Lictor, StatusSource
from node.migration.errors import TakeOverFailed
from node.migration.units import shared_token
from node.migration.units.follower import Follower
from raftstate.state.commands import RetireConsulRoot

DRAIN_S = 5.0
TIMEOUT_S = 60.0
_FROM_FLAG = Flag(
    "from",
    "without `migrate start`: URL of a Consul server that all hosts can reach; repeat it for each",
    "URL",
    many=True,
)
_CLUSTER_FLAGS = (_FROM_FLAG, *SOURCE_FLAGS, *API_FLAGS)
_TOKEN_FLAGS = tuple(flag for flag in API_FLAGS if flag.name in ("token", "token-file"))
_OTHER_API_FLAGS = tuple(flag for flag in API_FLAGS if flag not in _TOKEN_FLAGS)
_SHELL_FLAGS = (
    Flag("lictor-addr", "without systemd: address of a Lictor server's HTTP API", "ADDRESS"),
    Flag("data-dir", "without systemd: the data_dir of Consul's agent, which Lictor's must use too", "DIR"),
    Flag("stop-consul", "without systemd: shell command that stops Consul's agent and sidecars", "COMMAND"),
    Flag("start-lictor", "without systemd: shell command that starts Lictor's agent and sidecars", "COMMAND"),
    Flag("stop-lictor", "without systemd: shell command that stops Lictor's agent and sidecars", "COMMAND"),
    Flag("start-consul", "without systemd: shell command that starts Consul's agent and sidecars", "COMMAND"),
)
_AGENT_FLAGS = Flag("agent-flags", "without systemd: the flags with which Lictor's agent joins beforehand", "FLAGS")
_RECOVERY_FLAG = Flag(
    "recovery-file", f"the recovery file, created if it does not exist (default {RECOVERY_FILE})", "FILE"
)
_FROM = "-from http://consul.example:8500 -from-token-file consul.token"
_NO_MIGRATION = "No migration is in progress."

commands = Commands()


def _clusters(args: Args) -> tuple[Consul, Lictor]:
    if not args.given("from"):
        args.reject(
            (*SOURCE_FLAGS, *API_FLAGS), "without -from, the command uses what lictor migrate start has saved"
        )
        with _node_errors():
            return on_server.clusters_of(on_server.server_record())
    api = Api.of(args)
    api.require_own_datacenter()
    return Consul([source_api(args, address) for address in args.texts("from")]), Lictor(api)


def _hook(args: Args, flag: str) -> Hook:
    return Hook(flag, args.text(flag), args.seconds("timeout", TIMEOUT_S))


def _outlive_terminal() -> None:
    """Keep this command and its shell commands running if the terminal closes."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)


@contextmanager
def _node_errors() -> Iterator[None]:
    try:
        yield
    except TakeOverFailed as error:
        raise PermanentError(str(error)) from None
    except NodeError as error:
        raise CliError(str(error)) from None


@commands.add("migrate start", *_TOKEN_FLAGS, example="-token-file consul.token")
def start(args: Args) -> None:
    """Start a Lictor server beside this host's Consul server. Run it on each, with a management token of Consul.

    It finds Consul's systemd unit and configuration. On the last server, it checks whether anything prevents the
    migration, and starts the mirror. Consul keeps running, and stays the owner of all data.
    """
    with _node_errors():
        on_server.start(resolve_token(args))


@commands.add("migrate follow")
def follow(args: Args) -> None:
    """Do this server's part of the handover. The unit lictor-migrate runs this, from `migrate start` on."""
    with _node_errors():
        Follower(on_server.server_record(), lictor_host).run()


@commands.add("migrate check", PRINT_JSON, *_CLUSTER_FLAGS, example=_FROM)
def check(args: Args) -> int:
    """List what prevents a live migration from Consul, and what Lictor would treat differently.

    It changes nothing. The exit code is 1 if something prevents the migration.
    """
    consul, lictor = _clusters(args)
    findings = check_migration(consul, lictor, after_start=not args.given("from"))
    if print_if_json(args, {"Blockers": findings.blockers, "Differences": findings.differences}):
        return EXIT_FAILED if findings.blockers else 0
    print_findings(findings)
    if findings.blockers:
        return EXIT_FAILED
    if has_mesh(consul.api()):
        echo(KEY_NOTICE)
    echo(f"Nothing prevents the migration. Next step: lictor migrate {'run' if args.given('from') else 'start'}")
    return 0


@commands.add("migrate run", *_CLUSTER_FLAGS, example=_FROM)
def run(args: Args) -> None:
    """Start or continue a live migration, and print the state of its mirror until it ends.

    The leader keeps both sides in sync, also if you stop this command. It stores your credentials encrypted until the
    end; run this again to replace them. Consul stays the owner of keys, sessions, ACLs and intentions. If its service
    mesh is enabled, this command reads the private key of its CA, and uses it in memory only.
    """
    consul, lictor = _clusters(args)
    link(consul, lictor, after_start=not args.given("from"))
    mirror_until_end(consul, lictor)
    echo("The migration has ended.")


@commands.add(
    "migrate host",
    Flag("back", "move from Lictor back to Consul", switch=True),
    Flag("dry-run", "test the servers' ports and print what the move interrupts, without moving", switch=True),
    Flag("drain", "how long calls in flight get before the sidecars stop (default 5s)", "TIME", duration),
    Flag("timeout", "how long each step may take (default 60s)", "TIME", duration),
    Flag("no-hold", "let new connections to upstreams fail during the move, instead of using nftables", switch=True),
    *_SHELL_FLAGS,
    _AGENT_FLAGS,
    *API_FLAGS,
    example="-token-file consul.token -dry-run",
)
def host(args: Args) -> None:
    """Move this host from Consul to Lictor, or back, with its services, checks and sidecars.

    It finds Consul's systemd units and configuration, and joins while Consul still runs. It then drains the host,
    swaps the units, and waits until the services are healthy and in both catalogs. If they are not, it goes back to
    Consul. If it is killed, run it again.
    """
    _outlive_terminal()
    timeout_s = args.seconds("timeout", TIMEOUT_S)
    has_commands = any(args.given(flag.name) for flag in (*_SHELL_FLAGS, _AGENT_FLAGS))
    with _node_errors():
        move = HostMove(
            *(_shell_commands if has_commands else _units)(args, timeout_s),
            drain_s=args.seconds("drain", DRAIN_S),
            timeout_s=timeout_s,
            holds_connections=not args.boolean("no-hold"),
        )
        move.run(Side.CONSUL if args.boolean("back") else Side.LICTOR, dry_run=args.boolean("dry-run"))


def _units(args: Args, timeout_s: float) -> tuple[Api, StatusSource, Programs]:
    args.reject(_OTHER_API_FLAGS, "the command finds this host's agent through Consul's configuration")
    units = ClientUnits(given_token(args), timeout_s)
    return units.agent, units.cluster, units


def _shell_commands(args: Args, timeout_s: float) -> tuple[Api, StatusSource, Programs]:
    if missing := [f"-{flag.name}" for flag in _SHELL_FLAGS if not args.given(flag.name)]:
        raise UsageError(f"lictor migrate host: missing {' and '.join(missing)}. See: lictor migrate host -help")
    agent = Api.of(args)
    server = agent.copy_with(address=args.text("lictor-addr"))
    programs = ShellCommands(
        agent=agent,
        server=server,
        consul_dir=Path(args.text("data-dir")),
        starts={side: _hook(args, f"start-{side.lower()}") for side in Side},
        stops={side: _hook(args, f"stop-{side.lower()}") for side in Side},
        agent_flags=parse_flags(args.text("agent-flags")),
        timeout_s=timeout_s,
    )
    return agent, Lictor(server), programs


@commands.add(
    "migrate finish",
    _RECOVERY_FLAG,
    Flag("timeout", "how long the pause, and then -stop-consul, may take (default 60s)", "TIME", duration),
    Flag("stop-consul", "with -from: shell command that stops all of Consul's servers permanently", "COMMAND"),
    *_CLUSTER_FLAGS,
    example="-recovery-file recovery.key",
)
def finish(args: Args) -> None:
    """Stop Consul's servers, and make Lictor the owner of all data. Hosts cannot move back afterwards.

    Run it on one server. Requests for keys and sessions wait meanwhile. Lictor's servers then restart with Consul's
    ports and services, and begin to save backups. Sessions and locks are kept if each restart takes up to 60 s, but a
    session with a TTL on a server's host may expire. If this command is killed, the leader cancels the handover, or
    completes it if Consul has stopped.
    """
    _outlive_terminal()
    if args.given("from") != args.given("stop-consul"):
        raise UsageError("lictor migrate finish: give both -from and -stop-consul; or neither, after migrate start")
    if args.given("from"):
        _finish_with_shell_command(args)
        return
    args.reject((*SOURCE_FLAGS, *API_FLAGS), "without -from, the command uses what lictor migrate start has saved")
    recovery_file = Path(args.text("recovery-file", RECOVERY_FILE)).absolute()
    with _node_errors():
        on_server.finish(on_server.server_record(), recovery_file, args.seconds("timeout", TIMEOUT_S))


def _finish_with_shell_command(args: Args) -> None:
    args.reject((_RECOVERY_FLAG,), "with -from, create one afterwards: lictor operator keys recovery-file FILE")
    consul, lictor = _clusters(args)
    status = lictor.status()
    migration = status.migration
    if migration is None:
        echo(_NO_MIGRATION)
        return
    consul.require_source_of(migration)
    if status.awaited_servers:
        raise CliError(
            f"both clusters have a server named {status.awaited_servers[0]}. After lictor migrate start, run this "
            "command without -from. Otherwise, give Lictor's server another node_name"
        )
    finishing.require_ready(consul, lictor, status)
    stop = finishing.ShellStop(consul, _hook(args, "stop-consul"))
    with finishing.reported_pause(status, lictor):
        finishing.finish(consul.distinct(), lictor, status, stop)
    echo("The migration is finished: Lictor owns all data. Do not start Consul again.")
    if status.is_delegated and migration.root_ids:
        echo(finishing.ROOT_NOTICE)


@commands.add("migrate retire-root", *API_FLAGS, example="-token-file consul.token")
def retire_root(args: Args) -> None:
    """After a migration, stop linking the certificates of agents and gateways to Consul's root.

    First add the output of lictor ca roots -pem to the CA files of their clients, such as Vault, Nomad and Envoy.
    """
    api = Api.of(args)
    api.require_own_datacenter()
    lictor = Lictor(api)
    if lictor.write(RetireConsulRoot()):
        echo("Consul's root is retired. Agents and gateways drop the link when they next renew their certificates.")
    else:
        echo("No certificate is linked to Consul's root.")


@commands.add("migrate resume", *API_FLAGS, example="-token-file consul.token")
def resume(args: Args) -> None:
    """Cancel an interrupted finish or abort, so that the migration continues with Consul as the owner."""
    handover.resume(Lictor(Api.of(args)))
    echo("Agents forward requests to Consul. Start any of its servers that has stopped.")


@commands.add("migrate abort", *_CLUSTER_FLAGS, example=_FROM)
def abort(args: Args) -> None:
    """Abandon the migration once every host has moved back, and remove Lictor's nodes from Consul's catalog."""
    consul, lictor = _clusters(args)
    migration = lictor.status().migration
    if migration is None:
        echo(_NO_MIGRATION)
        return
    consul.require_source_of(migration)
    handover.abort(consul, lictor)
    echo("The migration is aborted. Lictor still has copies of Consul's tokens: delete its servers' data.")
    if not args.given("from") and lictor.api.token:
        echo(f"Also delete their token in Consul: consul acl token delete -id {shared_token.ACCESSOR_ID}")
