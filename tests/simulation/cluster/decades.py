"""Years without an operator, and clocks that are wrong by years. No seed draws these steps, which need `Setup`."""

from collections import Counter
from functools import partial
from pathlib import Path

from tests.simulation.cluster import checks, program, sizes
from tests.simulation.cluster.hosts import Host
from tests.simulation.cluster.verdict import Invariant, eventually, require
from tests.simulation.cluster.world import World
from tests.simulation.system.kernel import KERNEL, sleep

YEAR_S = 365 * 86400.0
YEARS = 25
MEASURED_YEARS = (11, 18, 25)
"""At their ends, no host is absent, and no old CA is trusted."""
GROWTH_MAX = 3
"""Less than one entry in two years. Sizes also vary with the server that each agent uses, but do not keep growing."""
BACKUPS = "files", "*.snap"
BACKUPS_PER_SERVER = 30
AGENT_OFF = {1, 2, 3, 6, 7, 8, 13, 14, 15, 20, 21, 22}
SERVER_OFF = {5, 6, 7, 16, 17, 18}
"""The years of each absence, which outlasts a node certificate. Most span a rotation of the CAs."""
AWAKE_S = 15.0
"""How long the cluster runs in each half of a year. The rest passes in an instant."""


def check_decades(world: World) -> None:
    """Run for 25 years, in each of which an ephemeral host joins with the first day's token, and vanishes."""
    program.deregister_after(AWAKE_S)  # each jump causes an election, after which the count starts again
    token = Path(KERNEL.directory, "pool.token")
    token.write_text(world.a_server().run("join-token create -ephemeral -services api -ttl never"))
    absences = {_join(world, token=None): AGENT_OFF, _idle_server(world): SERVER_OFF}
    first_cas = _cas(world)
    measurements = []
    for year in range(1, YEARS + 1):
        world.narrate(f"year {year}")
        for host in [host for host, years in absences.items() if year in years and host.is_on]:
            host.power_off()
            world.hosts.remove(host)
        _pass_year(world)
        for host in [host for host, years in absences.items() if year + 1 not in years and not host.is_on]:
            host.power_on()
            world.hosts.append(host)
        visitor = _join(world, token)
        for host in world.hosts:
            eventually(Invariant.AVAILABILITY, partial(checks.require_working, world, host))
        checks.check_calls(world)
        eventually(Invariant.RENEWAL, partial(checks.require_certificates, world.a_server()))
        world.retire(visitor)
        if year in MEASURED_YEARS:
            measurements.append(_sizes(world))
    eventually(Invariant.BOUNDED, partial(_require_level, world, *measurements), 0)
    eventually(Invariant.RENEWAL, lambda: require(first_cas.isdisjoint(_cas(world)), "a first CA is still trusted"))


def _require_level(world: World, first: Counter, second: Counter, third: Counter) -> None:
    growth = (second - first) & (third - second)
    totals = {name: (first[name], second[name], third[name]) for name in growth}
    world.narrate(f"these sizes have grown twice: {totals}")
    leaks = [name for name, count in growth.items() if count > GROWTH_MAX and name != BACKUPS]
    require(not leaks, f"these keep growing: {leaks}")
    require(third[BACKUPS] <= BACKUPS_PER_SERVER * len(world.servers), "old backups are not deleted")


def _idle_server(world: World) -> Host:
    busy = {instance.host for service in ("web", "api") for instance in world.mesh.instances(service)}
    return next(host for host in reversed(world.servers) if host not in busy)


def _join(world: World, token: Path | None) -> Host:
    host = world.new_host(is_server=False)
    if token is None:
        world.insist(partial(world.installation.join, host, world.a_server()))
    else:
        world.insist(partial(host.run, f"setup join -token-file {token}"))
        host.token = world.installation.token
    return host


def _pass_year(world: World) -> None:
    for _ in range(2):
        _skip(world, YEAR_S / 2)


def _skip(world: World, seconds: float) -> None:
    """The services' certificates expire meanwhile, so calls are not judged until they are renewed."""
    sleep(checks.DETECTION_S)
    with world.clients.suspended(), world.traffic.suspended():
        KERNEL.skip(seconds)
        sleep(AWAKE_S)


def _cas(world: World) -> set[str]:
    server = world.servers[0]
    node_cas = (server.directory / "tls/ca.pem").read_text().split("-----END CERTIFICATE-----")[:-1]
    return {*map(str.strip, node_cas), *(root["ID"] for root in server.get("connect/ca/roots")["Roots"])}


def _sizes(world: World) -> Counter[tuple[str, str]]:
    """Measure once the last visitor is gone, and without the keys that the clients have written."""
    _skip(world, YEAR_S / 52)
    with world.clients.suspended(), world.traffic.suspended():
        world.insist(partial(world.clients.read_all, world.servers[0]))
        world.clients.acknowledged.clear()
        world.servers[0].delete("kv/written/?recurse")
        sleep(sizes.IDLE_S)
        return sizes.measure(world)


def check_long_outage(world: World) -> None:
    """Keep all hosts off until both CAs have expired. One server returns only after the others have rotated them."""
    late = world.servers[2:3]
    for host in world.hosts:
        host.power_off()
    KERNEL.skip(12 * YEAR_S)
    for group in ([host for host in world.hosts if host not in late], late):
        for host in group:
            host.power_on()
        sleep(2 * AWAKE_S)
    checks.check_recovery(world)


def check_wrong_boots(world: World) -> None:
    """Boot all hosts years in the past and in the future, and each time again with the right clocks."""
    for years in (-3, 0, -50, 0, 20, 0):
        world.narrate(f"all hosts boot with clocks that are off by {years} years")
        for host in world.hosts:
            host.power_off()
        for host in world.hosts:
            host.clock_offset_s = years * YEAR_S
            host.power_on()
        sleep(2 * AWAKE_S)
        checks.check_convergence(world)
    checks.check_recovery(world)
