"""The situations that would mislead an automatic action. No seed draws these steps.

Each checks that nothing is lost, that the action still happens when it should, and that it is reported.
"""

import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path

from tests.simulation.cluster import checks, faults, operations, program
from tests.simulation.cluster.hosts import AGENT, Failed, Host, Service
from tests.simulation.cluster.installations import Setup, start_agent, unit_command
from tests.simulation.cluster.verdict import Invariant, eventually, require, violate
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import KERNEL, sleep

DAY_S = 86400.0
DEREGISTER_AFTER_S = 15.0
CLEANUP_S = 65.0
"""The leader deletes what has expired once a minute."""


def _forbid(is_done: object, what: str) -> None:
    if is_done:
        violate(Invariant.NO_GUESS, what)


def _expect(is_reported: object, problem: str) -> None:
    if not is_reported:
        violate(Invariant.REPORTED, problem)


def _output(host: Host, command: str) -> str:
    process = host.execute(command.split(), as_root=True)
    return " ".join((process.stdout.getvalue() + process.stderr.getvalue()).split())


def _await_output(host: Host, command: str, text: str) -> str:
    def attempt() -> str:
        output = _output(host, command)
        require(text in output, f"`lictor {command}` on {host.name} lacks {text!r}: {output}")
        return output

    return eventually(Invariant.REPORTED, attempt)


def _await_report(world: World, kind: str, text: str) -> None:
    _await_output(world.a_server(), "status", text)
    history = world.a_server().execute(["history", f"action/{kind}"]).stdout.getvalue()
    _expect(text in history, f"the history lacks {text!r}: {history}")


def _log_since(start: int) -> str:
    return "\n".join(KERNEL.history[start:])


# Disks that are not mounted


def _states(host: Host) -> Path:
    """Return the directory that has the node's state, but not its certificate."""
    return next(host.directory.glob(f"**/data/{host.name}")).parent


def _unmount(world: World, hosts: list[Host], directory_of: Callable[[Host], Path] = _states) -> dict[Host, Path]:
    """Reboot hosts with an empty directory in place of their disks. Return the mount points."""
    checks.check_convergence(world)
    mount_points = {host: directory_of(host) for host in hosts}
    for host, directory in mount_points.items():
        host.power_off()
        directory.rename(host.directory.with_suffix(".disk"))
        directory.mkdir()
        world.registrations.forget(host)
    for host in hosts:
        host.power_on()
    return mount_points


def _mount(host: Host, directory: Path) -> None:
    directory.rename(host.directory.with_suffix(f".hidden-{KERNEL.now}"))
    host.directory.with_suffix(".disk").rename(directory)


def _reboot_with_disk(world: World, host: Host, directory: Path) -> None:
    host.power_off()
    _mount(host, directory)
    world.registrations.forget(host)
    host.power_on()


def unmount_disk(world: World, host: Host) -> None:
    """One of three servers, or a client agent, continues without its data. That must not pass for healthy."""
    world.insist(partial(host.put, "agent/service/register", {"Name": "on-disk"}))
    with world.traffic.suspended():
        directory = _unmount(world, [host])[host]
        observer = world.a_server(besides=host)
        _await_output(observer, "status", f"{host.name} started without its data")
        _await_output(observer, "history action/" + ("rejoin" if host.is_server else "replace-node"), host.name)
        sleep(checks.DETECTION_S)
        _reboot_with_disk(world, host, directory)
        checks.check_convergence(world)
    eventually(Invariant.SYNC, lambda: require(observer.get("catalog/service/on-disk"), "a service is lost"))


def _unmount_majority(world: World, hosts: list[Host], advice: str) -> None:
    """The disks return one by one, under the waiting agents."""
    with world.traffic.suspended():
        mount_points = _unmount(world, hosts)
        for host, directory in mount_points.items():
            sleep(20)
            if host is hosts[0]:
                _forbid(world.leader(), "the servers have a leader without their data")
                _await_output(host, "status", advice)
            _forbid("let it rejoin" in _output(hosts[0], "status"), "status advises setting the real data aside")
            if world.leader() is None:
                _mount(host, directory)
            else:  # it has rejoined
                _reboot_with_disk(world, host, directory)
        checks.check_convergence(world)


def unmount_two_disks(world: World, target: Host) -> None:
    _unmount_majority(world, world.servers[:2], "not mounted")


def unmount_all_disks(world: World, target: Host) -> None:
    _unmount_majority(world, world.servers, "raft new-cluster")


def lose_all_disks(world: World, host: Host) -> None:
    """The command in the message starts a new cluster. Its backups displace none of the old one's, which returns."""
    backups = Path(KERNEL.directory, "scheduled")
    backups.mkdir()
    save = partial(world.servers[0].run, f"snapshot agent -interval 0 -retain 2 -local-path {backups}")
    with world.traffic.suspended(), world.clients.suspended():
        saved_stamps = world.policies.acknowledged
        for _ in range(2):
            save()
        good = sorted(backups.glob("*.snap"))
        saved_keys = list(world.clients.acknowledged)
        _unmount(world, world.servers)
        message = _await_output(host, "status", "raft new-cluster")
        host.run(re.search(r"lictor (operator raft new-cluster -config \S+ -node [\w-]+)", message)[1])
        for _ in range(4):
            eventually(Invariant.PROCEDURE, save)
        _forbid(not all(file.exists() for file in good), "an empty cluster's backups have displaced the good ones")
        eventually(Invariant.BOUNDED, lambda: require(len(list(backups.glob("*.snap"))) == 4, "none is deleted"), 0)
        _await_output(world.servers[0], "status", "kept 2 that may be from another cluster")
        _await_output(world.servers[0], "history action/bootstrap", "started this cluster")
        with world.policies.recovering(saved_stamps):
            world.servers[0].run(f"snapshot restore -foreign {good[-1]}")
        world.clients.acknowledged = saved_keys
        world.locks.restored_at = KERNEL.now
        checks.check_convergence(world)
        for server in world.servers:
            operations.add_services_again(world, server)


def lose_disks_in_turn(world: World, host: Host) -> None:
    """Two empty servers begin to rejoin the third, which then loses its data too. Only the command starts again."""
    backup = f"{KERNEL.directory}/before.snap"
    with world.traffic.suspended(), world.clients.suspended():
        saved_keys = list(world.clients.acknowledged)
        saved_stamps = world.policies.acknowledged
        first, second = [server for server in world.servers if server is not host]
        _unmount(world, [first, second])
        _await_output(first, "status", f"{host.name} has Raft data")
        _await_output(first, "status", f"{second.name} has no Raft data")
        host.run(f"snapshot save -stale {backup}")
        start = len(KERNEL.history)
        host.power_off()
        _lose_raft_data(host.directory)
        second.power_off()
        for server in (host, second):
            server.power_on()
        sleep(30)
        _forbid("bootstrapped the cluster" in _log_since(start), "a new cluster has started")
        message = _await_output(first, "status", "raft new-cluster")
        first.run(re.search(r"lictor (operator raft new-cluster -config \S+ -node [\w-]+)", message)[1])
        _await_output(world.servers[0], "history action/bootstrap", "started this cluster")
        with world.policies.recovering(saved_stamps):
            world.servers[0].run(f"snapshot restore -foreign {backup}")
        world.clients.acknowledged = saved_keys
        world.locks.restored_at = KERNEL.now
        checks.check_convergence(world)
        for server in world.servers:
            operations.add_services_again(world, server)


def forget_cluster_in_turn(world: World, host: Host) -> None:
    """No host remembers its members. To have begun a rejoin must be enough to wait for the command."""
    checks.check_convergence(world)
    for server in world.servers:
        next(server.directory.glob("**/*-members.json")).unlink()
    lose_disks_in_turn(world, host)


def put_raft_data_back(world: World, host: Host) -> None:
    """Two servers begin to rejoin without their ``raft`` directories. What they write must not disqualify those."""
    checks.check_convergence(world)
    directories = {server: next(server.directory.glob("**/raft")) for server in world.servers if server is not host}
    with world.traffic.suspended():
        for server, directory in directories.items():
            server.power_off()
            directory.rename(server.directory.with_suffix(".disk"))
        for server in directories:
            server.power_on()
        sleep(20)
        for server in directories:
            server.power_off()
        for server, directory in directories.items():
            directory.mkdir(exist_ok=True)
            _mount(server, directory)
            server.power_on()
        checks.check_convergence(world)


def unmount_whole_directories(world: World, host: Host) -> None:
    """With Consul's flags, nothing remembers the cluster. Once a disk returns, status must protect it."""
    with world.traffic.suspended(), world.clients.suspended():
        mount_points = _unmount(world, world.servers, lambda server: server.directory / "data")
        _await_report(world, "bootstrap", "started this cluster")
        _reboot_with_disk(world, host, mount_points.pop(host))
        status = _await_output(world.a_server(besides=host), "status", f"keep the data of {host.name}")
        _forbid("raft recover" in status, "status advises setting the real data aside")
        _forbid("RPC port" in _await_output(host, "status", "They run another cluster"), "status blames the network")
        saved = host.execute(["snapshot", "save", "-stale", f"{KERNEL.directory}/earlier.snap"])
        _expect(saved.exit_code == 0, f"the earlier data cannot be saved: {saved.stderr.getvalue()}")
        for server, directory in mount_points.items():
            _reboot_with_disk(world, server, directory)
        checks.check_convergence(world)


# Copies of a server


def _damage(directory: Path) -> None:
    for segment in directory.glob("**/raft/journal/*"):
        segment.write_bytes(segment.read_bytes()[:500])


def _lose_raft_data(directory: Path) -> None:
    shutil.rmtree(next(directory.glob("**/raft")))


def _boot_copy(world: World, original: Host, harm: Callable[[Path], None]) -> Host:
    copy = world.new_host(is_server=True, name=original.name)
    world.hosts.remove(copy)
    shutil.copytree(original.directory, copy.directory, dirs_exist_ok=True)
    harm(copy.directory)
    if isinstance(world.installation, Setup):
        start_agent(copy, unit_command)
    else:
        copy.services.enable(AGENT, Service(original.services.enabled[AGENT].main))
    return copy


def boot_copies(world: World, host: Host) -> None:
    """File-level backups of a server boot elsewhere, while it runs, is paused, and is off.

    An intact copy of a server that is off is that server at a new address, as in `operations.readdress`.
    """
    for fault in (None, faults.pause, faults.power_loss):
        for harm in (_damage, _lose_raft_data, lambda directory: None)[: 2 if fault is faults.power_loss else 3]:
            checks.check_convergence(world)
            if fault is not None:
                world.inject(fault, host, duration_s=None)
                sleep(checks.DETECTION_S)
            start = len(KERNEL.history)
            copy = _boot_copy(world, host, harm)
            for _ in range(8):
                sleep(2)
                with suppress(Failed):
                    rows = world.a_server(besides=host).get("operator/raft/configuration")["Servers"]
                    addresses = [row["Address"] for row in rows if row["Voter"]]
                    _forbid(f"{host.address}:8300" not in addresses, f"a copy has displaced {host.name}")
            log = _log_since(start)
            _expect(" a copy of " in log, f"the copy has logged:\n{log}")
            if fault is not None:
                status = _await_output(world.a_server(besides=host), "status", f"{host.name} is unreachable")
                _forbid(f"The agent on {host.name} exited" in status, "status blames the original for its copy")
            copy.power_off()


def reboot_beside_copy(world: World, host: Host) -> None:
    """An intact copy keeps being restarted, and must not take over while the original reboots."""
    copy = _boot_copy(world, host, lambda directory: None)
    sleep(checks.DETECTION_S)
    world.inject(faults.power_loss, host, duration_s=12)
    world.await_transient_faults()
    checks.check_convergence(world)
    copy.power_off()


def return_after_takeover(world: World, host: Host) -> None:
    """An intact copy replaces an original that is off. That one returns, and must not take the place back."""
    checks.check_convergence(world)
    world.retire(host)
    copy = _boot_copy(world, host, lambda directory: None)
    copy.token = host.token
    world.hosts.append(copy)
    operations.redeploy(world)
    checks.check_convergence(world)
    start = len(KERNEL.history)
    host.is_retired = False
    host.power_on()
    host.is_retired = True
    sleep(checks.DETECTION_S)
    _expect("was replaced by it" in _log_since(start), f"the original has logged:\n{_log_since(start)}")
    world.inject(faults.power_loss, copy, duration_s=20)
    world.await_transient_faults()
    checks.check_convergence(world)
    host.power_off()
    _await_report(world, "move-server", f"at {copy.address}:8300 took the place of the one at {host.address}:8300")


def move_damaged_server(world: World, host: Host) -> None:
    """A damaged copy does replace an original that stays off."""
    checks.check_convergence(world)
    world.retire(host)
    copy = _boot_copy(world, host, _damage)
    copy.token = host.token
    world.hosts.append(copy)
    sleep(9 * 60)
    operations.redeploy(world)
    sleep(60)
    checks.check_convergence(world)
    _await_output(world.a_server(), "history action/repair", host.name)


def lose_server_before_restart(world: World, host: Host) -> None:
    """What ``migrate finish`` and ``upgrade`` ask before a restart. Neither command can run here."""
    from node.api.client.client import ApiClient
    from node.api.client.liveness import restart_obstacle

    leader = world.leader()
    lost, restarting = [server for server in world.servers if server is not leader]

    def obstacle() -> str:
        return leader.call(lambda: restart_obstacle(ApiClient("127.0.0.1:8500", token=leader.token), restarting.name))

    world.inject(faults.power_loss, lost, duration_s=None)
    sleep(1.2)
    _forbid(lost.name not in obstacle(), f"{restarting.name} may restart without {lost.name}")
    world.heal()
    eventually(Invariant.PROCEDURE, lambda: require(not obstacle(), "the restart stays blocked"))


def cut_voter_from_leader(world: World, host: Host) -> None:
    """A fourth voter that the followers still reach stays. Once it is really dead, it is removed."""
    operations.add_server(world, host)
    leader = world.leader()
    voter = next(server for server in reversed(world.servers) if server is not leader)
    start = len(KERNEL.history)
    with world.traffic.suspended(), world.clients.suspended():
        with faults.cut_link(leader, voter):
            sleep(30)
            _forbid("removing server" in _log_since(start), f"{voter.name} was removed, although it responds")
            _await_output(leader, "status", f"{voter.name} is running, but the leader cannot reach it")
        checks.check_convergence(world)
        world.inject(faults.power_loss, voter, duration_s=None)
        sleep(15)
        _await_output(leader, "history action/remove-server", f"removed the dead server {voter.name}")
        world.heal()
        checks.check_convergence(world)


# Silent hosts


def _pool(world: World, count: int) -> list[Host]:
    """Join ephemeral hosts, and let a new leadership use the shorter time."""
    program.deregister_after(DEREGISTER_AFTER_S)
    token = Path(KERNEL.directory, "pool.token")
    token.write_text(world.a_server().run("join-token create -ephemeral -services api -ttl never"))
    hosts = [world.new_host(is_server=False) for _ in range(count)]
    for host in hosts:
        world.insist(partial(host.run, f"setup join -token-file {token}"))
        host.is_set_up = True
        host.token = world.installation.token
    _change_leader(world)
    checks.check_convergence(world)
    return hosts


def _change_leader(world: World) -> None:
    world.insist(partial(world.a_server().run, "operator raft transfer-leader"))


def _cut_off(world: World, hosts: list[Host], duration_s: float) -> None:
    """The leader changes meanwhile, and the next one must know as much."""
    start = len(KERNEL.history)
    for host in hosts:
        world.inject(faults.isolation, host, duration_s=None)
    sleep(checks.DETECTION_S)
    _change_leader(world)
    sleep(duration_s)
    _forbid("expelled the" in _log_since(start), "a partition has expelled a running host")
    _await_output(world.a_server(), "status", "the leader keeps")


def partition_few_hosts(world: World, target: Host) -> None:
    """Two of six hosts are cut off, and one of them dies meanwhile. Only that one is expelled."""
    survivor, dead, *_ = _pool(world, 5)
    _cut_off(world, [survivor, dead], 3 * DEREGISTER_AFTER_S)
    world.retire(dead)
    checks.check_convergence(world)
    _await_report(world, "expel-host", f"expelled {dead.name},")


def partition_all_hosts(world: World, target: Host) -> None:
    _pool(world, 2)
    _cut_off(world, [host for host in world.hosts if not host.is_server], 12 * DEREGISTER_AFTER_S)
    checks.check_convergence(world)


def scale_down(world: World, target: Host) -> None:
    """A few terminated hosts are expelled late. For most of the hosts, status gives the command."""
    pool = _pool(world, 5)
    for host in pool[:2]:
        world.retire(host)
    sleep(10 * DEREGISTER_AFTER_S)
    checks.check_convergence(world)
    _await_report(world, "expel-host", "which had joined with an ephemeral token")
    for host in pool[2:]:
        world.retire(host)
    sleep(checks.DETECTION_S + DEREGISTER_AFTER_S)
    status = _await_output(world.a_server(), "status", "do lictor expel")
    for name in re.search(r"for node in (.*?); do", status)[1].split():
        world.a_server().execute(["expel", name])
    checks.check_convergence(world)


def shut_down_hosts(world: World, target: Host) -> None:
    """Only an ephemeral host that was shut down leaves the catalog, also if the leader changes. It can return."""
    permanent = next(host for host in world.hosts if not host.is_server)
    stopped, restarted = _pool(world, 2)
    server = world.a_server()
    with world.traffic.suspended():
        restarted.services.enable(AGENT, restarted.services.disable(AGENT))
        sleep(checks.DETECTION_S)
        restarted.power_off()
        services = {host: host.services.disable(AGENT) for host in (permanent, stopped)}
        _change_leader(world)
        sleep(checks.DETECTION_S)
        gone = {host.name for host in world.hosts} - {row["Node"] for row in server.get("catalog/nodes")}
        _forbid(gone != {stopped.name}, f"{sorted(gone)} have left the catalog, instead of {stopped.name}")
        restarted.power_on()
        for host, service in services.items():
            host.services.enable(AGENT, service)
        checks.check_convergence(world)


# Clocks


@contextmanager
def _clocks_off(hosts: list[Host], offset_s: float, *, reboots: bool = False) -> Iterator[None]:
    def set_clocks(seconds: float) -> None:
        for host in hosts:
            with faults.power_loss(None, host) if reboots else nullcontext():
                host.clock_offset_s = seconds

    set_clocks(offset_s)
    yield
    set_clocks(0)


def _expiring(server: Host) -> dict[str, bool]:
    """Return whether each of the things that `jump_clocks` has created is left."""
    descriptions = [row["Description"] for row in server.get("acl/tokens")]
    return {
        "the ACL token": "short" in descriptions,
        "the join token": "short" in server.run("join-token list"),
        "the mesh CA's old root": len(server.get("connect/ca/roots")["Roots"]) > 1,
        "the old node CA": "No rotation is in progress" not in server.run("tls ca status"),
        "the history": "created key/kept" in server.run("history key/kept"),
    }


def jump_clocks(world: World, target: Host) -> None:
    """The leader's clock jumps by 40 days, then those of all servers, and then they boot with that time."""
    from node.server.duties.periodic import EXPIRY_INTERVAL_S

    server = world.servers[0]
    server.put("kv/kept", "value")
    server.put("acl/token", {"Description": "short", "ExpirationTTL": "2h"})
    server.run("join-token create -name short -ttl 2h")
    server.run("ca rotate")
    server.run("tls ca rotate")
    _await_output(server, "tls ca status", "Every live node has its new")
    with world.traffic.suspended(), world.clients.suspended():
        for hosts, reboots in (([world.leader()], False), (world.hosts, False), (world.hosts, True)):
            with _clocks_off(hosts, 40 * DAY_S, reboots=reboots):
                sleep(CLEANUP_S)
                world.insist(partial(server.run, "join-token create"))
            left = world.insist(partial(_expiring, server))
            _forbid(not all(left.values()), f"a wrong clock has deleted some of these: {left}")
        sleep(10)  # until a server has read its clock, skipped time counts as time in which it was off
        KERNEL.skip(40 * DAY_S)
        sleep(CLEANUP_S + checks.DETECTION_S)
        world.insist(partial(server.run, "join-token create"))
        eventually(Invariant.BOUNDED, lambda: require(not any((left := _expiring(server)).values()), f"left: {left}"))
        _await_report(world, "delete-tokens", "deleted ACL tokens")
        _await_output(server, "history action/retire-ca", "dropped the old node CA")
        _await_output(server, "history action/retire-ca", "retired the mesh CA's old root")
        KERNEL.skip(3600)
        sleep(5)
        KERNEL.skip(EXPIRY_INTERVAL_S - 20)  # a skip causes an election, so the leader reports it in its next round
        sleep(20)
        _await_report(world, "expire-history", "history expired")
        checks.check_convergence(world)


def jump_backup_clock(world: World, host: Host) -> None:
    """Backups are deleted in the order in which they were saved, whatever their names say."""
    backups = Path(KERNEL.directory, "by-clock")
    backups.mkdir()
    saved: list[Path] = []
    for offset_s in (0, 3600, 3600, -3600, 0):
        with world.traffic.suspended(), _clocks_off([host], offset_s):
            world.insist(partial(host.run, f"snapshot agent -interval 0 -retain 2 -local-path {backups}"))
        files = set(backups.glob("*.snap"))
        new = files.difference(saved)
        saved += new
        _forbid(not new or files != set(saved[-2:]), "a wrong clock has chosen the backup to delete")
    _await_report(world, "prune-backups", "deleted 1 of this cluster's old backups")


def break_instance_for_long(world: World, host: Host) -> None:
    """``DeregisterCriticalServiceAfter`` counts running time."""
    check = {"TTL": "1s", "DeregisterCriticalServiceAfter": "1m"}
    host.put("agent/service/register", {"Name": "doomed", "Check": check})
    with world.traffic.suspended(), _clocks_off([host], 3600):
        sleep(2 * checks.DETECTION_S)
    _forbid("doomed" not in host.get("agent/services"), "a wrong clock has deregistered an instance")
    sleep(60)
    _await_report(world, "deregister-service", "deregistered the instance doomed")


def jump_clocks_before_finalizing(world: World, target: Host) -> None:
    """The week in which an upgrade can be rolled back passes only by running. It needs an unfinalized cluster."""
    server = world.servers[0]
    _await_output(server, "status", "can be rolled back")
    with world.traffic.suspended(), world.clients.suspended():
        with _clocks_off(world.hosts, 30 * DAY_S):
            sleep(checks.DETECTION_S)
        _forbid("about 7 more days" not in _output(server, "status"), "a wrong clock has shortened the rollback")
        program.count_down_hold_by(DAY_S)
        for _ in range(7):
            KERNEL.skip(DAY_S)
            sleep(5)
        _await_report(world, "finalize-upgrade", "finalized the upgrade")
        world.is_finalized = True
        checks.check_convergence(world)


STEPS = (
    *(unmount_disk, unmount_two_disks, unmount_all_disks, lose_all_disks, unmount_whole_directories),
    *(lose_disks_in_turn, forget_cluster_in_turn, put_raft_data_back),
    *(boot_copies, reboot_beside_copy, return_after_takeover, move_damaged_server, lose_server_before_restart),
    *(cut_voter_from_leader, partition_few_hosts, partition_all_hosts, scale_down, shut_down_hosts),
    *(jump_clocks, jump_backup_clock, break_instance_for_long, jump_clocks_before_finalizing),
)
