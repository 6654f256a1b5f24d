"""Locks whose holders go away: they stop renewing their session, or their host dies."""

import itertools
import random

from tests.simulation.cluster.hosts import Failed, Host
from tests.simulation.cluster.verdict import Invariant, require, violate
from tests.simulation.system.kernel import KERNEL, sleep

TTL_S = 10
RENEWAL_S = 6


class Locks:
    def __init__(self) -> None:
        self.restored_at = 0.0
        """Sessions from before this time may have been lost in a restore."""
        self._numbers = itertools.count()

    def hold(self, host: Host) -> None:
        """Acquire a lock for as long as the host lives."""
        session = host.put("session/create", {})["ID"]
        host.put(f"kv/held/{host.directory.name}/{next(self._numbers)}?acquire={session}")

    def abandon(self, host: Host) -> None:
        """Acquire a lock that depends only on its TTL, renew it for a while, and never release it."""
        node = _registration(host)
        created_at = KERNEL.now
        session = host.put("session/create", {"TTL": f"{TTL_S}s", "NodeChecks": []})["ID"]
        host.put(f"kv/abandoned/{next(self._numbers)}?acquire={session}")
        renewed_at = created_at
        for _ in range(random.choice((0, 0, 0, 4))):
            sleep(RENEWAL_S)
            started_at = KERNEL.now
            if not _renew(host, session):
                is_early = KERNEL.now < renewed_at + TTL_S
                if is_early and _registration(host) == node and self.restored_at < created_at:
                    violate(Invariant.SESSION, f"{session} has ended {KERNEL.now - renewed_at:.0f} s after a renewal")
                return
            renewed_at = started_at

    def require_expired(self, observer: Host) -> None:
        _require_released(observer, "abandoned/")

    def require_released(self, observer: Host, dead: list[Host]) -> None:
        for host in dead:
            _require_released(observer, f"held/{host.directory.name}/")


def _registration(host: Host) -> int:
    """Return when a host's node was registered. Its deregistration ends its sessions."""
    row = host.get(f"catalog/node/{host.name}?consistent")
    require(row, f"{host.name} is not registered")
    return row["Node"]["CreateIndex"]


def _renew(host: Host, session: str) -> bool:
    try:
        host.put(f"session/renew/{session}")
    except Failed as error:
        if "returns 404" not in str(error):
            raise
        return False
    return True


def _require_released(observer: Host, prefix: str) -> None:
    held = [row["Key"] for row in observer.get(f"kv/{prefix}?recurse") or () if row.get("Session")]
    require(not held, f"these locks are still held: {held}")
