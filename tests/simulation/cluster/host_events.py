"""What happens to a client agent's host. Each event must end in the same way, however the agent was started."""

import shutil
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.simulation.cluster import checks, operations
from tests.simulation.cluster.hosts import AGENT, Failed, Host, Service
from tests.simulation.cluster.installations import Handwritten, Setup, start_agent, unit_command
from tests.simulation.cluster.verdict import Invariant, eventually, require
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import KERNEL, Thread, sleep


def reboot(world: World, host: Host) -> None:
    _power_cycle(host)
    checks.check_convergence(world)


def _power_cycle(host: Host) -> None:
    host.power_off()
    sleep(1)
    host.power_on()


def new_address(world: World, host: Host) -> None:
    """Twice, because the second move starts from a detected address."""
    for _ in range(2):
        operations.readdress(world, host)


def moved_servers(world: World, host: Host) -> None:
    operations.readdress_servers(world, host)


def changed_setting(world: World, host: Host) -> None:
    """A policy applies at once, and a domain after a restart. Both outlast a start without servers."""
    server = world.a_server()
    original = _value(host, "DefaultIntentionPolicy")
    changed = "deny" if original == "allow" else "allow"
    server.run(f"settings set default_intention_policy {changed}")
    server.run("settings set dns_domain mesh.example")
    _await_value(host, "DefaultIntentionPolicy", changed)
    eventually(Invariant.ALARM, partial(_require_reported, server, host))
    for other in world.servers:
        other.power_off()
    since = len(KERNEL.history)
    _power_cycle(host)
    eventually(Invariant.AVAILABILITY, partial(_require_started_with, host, changed, since))
    for other in world.servers:
        other.power_on()
    _await_value(host, "DNSDomain", "mesh.example.")
    world.insist(partial(server.run, f"settings set default_intention_policy {original}"))
    _await_value(host, "DefaultIntentionPolicy", original)


def _value(host: Host, name: str) -> str:
    return host.get("agent/self")["DebugConfig"][name]


def _await_value(host: Host, name: str, value: str) -> None:
    eventually(Invariant.CONVERGENCE, lambda: require(_value(host, name) == value, f"{name} is not {value}"))


def _require_reported(server: Host, host: Host) -> None:
    texts = [problem["Text"] for problem in server.get("mesh/status")["Troubles"]]
    require(any(host.name in text and "dns_domain" in text for text in texts), f"status reports only {texts}")


def _require_started_with(host: Host, policy: str, since: int) -> None:
    """Without servers, no ACL token can be resolved, so this reads the log."""
    log = "\n".join(line for line in KERNEL.history[since:] if f" {host.name} " in line)
    require(f"default_intention_policy={policy}" in log and "ready:" in log, f"{host.name} has logged:\n{log}")


def clone(world: World, host: Host) -> None:
    """A copy of the disk boots while the original runs. It must stop, and leave the original's node alone."""
    _use_packaged_unit(world, host)
    copy = world.new_host(is_server=False, name=host.name)
    shutil.copytree(host.directory, copy.directory, dirs_exist_ok=True)
    service = Service(host.services.enabled[AGENT].main)
    copy.services.enable(AGENT, service)
    output = service.process.stderr
    eventually(Invariant.PROCEDURE, lambda: require("is a copy of another" in output.getvalue(), output.getvalue()))
    world.retire(copy)
    checks.check_convergence(world)


def interrupted_join(world: World, target: Host) -> None:
    """A new host loses power just before it writes its certificate, or without a join, its node ID."""
    host = world.new_host(is_server=False)
    files = sys.modules["node.host.files"]
    write = files._replace

    def write_or_fail(path: Path, data: bytes, mode: int) -> None:
        if KERNEL.machine is host and (path.name == "node-id" or path.name.startswith(f"{host.name}.pem")):
            Thread(shell, host.power_off)
            sleep(1)
        write(path, data, mode)

    shell = KERNEL.process
    files._replace = write_or_fail
    with suppress(Failed):
        world.installation.join(host, world.a_server())
    eventually(Invariant.PROCEDURE, lambda: require(not host.is_on, "the join was not interrupted"))
    files._replace = write
    host.power_on()
    operations.join(world, host)
    checks.check_convergence(world)
    if isinstance(world.installation, Handwritten):  # without a join, it has only now learned the cluster's settings
        reboot(world, host)
    _await_value(host, "DNSDomain", _value(target, "DNSDomain"))


def new_name(world: World, host: Host) -> None:
    _use_packaged_unit(world, host)
    host.name += "-renamed"
    reboot(world, host)


def _use_packaged_unit(world: World, host: Host) -> None:
    """Without systemd, ``lictor setup`` starts the agent under a fixed name."""
    if type(world.installation) is Setup:
        host.services.disable(AGENT)
        start_agent(host, unit_command)
        checks.check_convergence(world)


EVENTS = (reboot, new_address, moved_servers, changed_setting, clone, interrupted_join, new_name)
