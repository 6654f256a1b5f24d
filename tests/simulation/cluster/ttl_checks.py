"""Applications that pass a TTL check once, and die. It must turn critical, whatever happens to their agent."""

import secrets
from functools import partial

from tests.simulation.cluster import registrations
from tests.simulation.cluster.hosts import Host
from tests.simulation.cluster.verdict import require, retry
from tests.simulation.system.kernel import sleep

PREFIX = "ttl-"
TTL_S = 6
START_S = 0.05
"""Enough for a healthy agent to save a check and its first update."""


def abandon(host: Host) -> None:
    """An expired instance is removed, or ``lictor status`` would always have a problem to report."""
    id = PREFIX + secrets.token_hex(4)
    check = {"CheckID": id, "TTL": f"{TTL_S}s"}
    host.put("agent/service/register", {"Name": registrations.ID, "ID": id, "Check": check})
    host.put(f"agent/check/pass/{id}")
    sleep(TTL_S + 0.1)
    retry(partial(remove_expired, host))


def remove_expired(host: Host) -> None:
    """Remove a host's expired instances, and require that it has no others."""
    statuses = {id: row["Status"] for id, row in host.get("agent/checks").items() if id.startswith(PREFIX)}
    remaining = {id: status for id, status in statuses.items() if status != "critical"}
    for id in sorted(statuses.keys() - remaining.keys()):
        host.put(f"agent/service/deregister/{id}")
    require(not remaining, f"on {host.name}, these checks outlast their TTL of {TTL_S} s: {remaining}")
