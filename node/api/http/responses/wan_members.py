"""The servers of other datacenters, in the formats of Consul's WAN gossip pool: members and network coordinates."""

from collections.abc import Iterator

from node.api.http.responses.agent import ALIVE, FAILED, Coordinate, DatacenterCoords, MemberRow
from node.backend.protocol.operator_rpcs import LinkStatus
from node.multicluster.federation.api import UP
from node.version import CONSUL_VERSION
from raftstate.model.values.address import partition_address


def wan_members(link: LinkStatus) -> Iterator[tuple[str, MemberRow]]:
    """Yield each server's node name and its row in ``members -wan``."""
    datacenter = link["Datacenter"]
    for server in link["Servers"]:
        host, port = partition_address(server["Address"], has_port=True)
        tags = {"role": "consul", "dc": datacenter, "segment": "", "build": f"{CONSUL_VERSION}:lictor", "vsn": "2"}
        tags |= {"lictor": server["Version"]} if server["Version"] else {}
        status = ALIVE if server["State"] == UP else FAILED
        name = f"{server['Name']}.{datacenter}"
        row = MemberRow(name=name, addr=host, port=int(port), tags=tags | {"port": port}, status=status)
        yield server["Name"], row


def wan_coordinates(link: LinkStatus) -> DatacenterCoords:
    """Return coordinates whose distance from the origin is the measured round-trip time to each reachable server."""
    return {
        "Datacenter": link["Datacenter"],
        "AreaID": "wan",
        "Coordinates": [
            {"Node": item["Name"], "Segment": "", "Coord": Coordinate(height=item["RTTMs"] / 1000)}
            for item in link["Servers"]
            if item["State"] == UP
        ],
    }
