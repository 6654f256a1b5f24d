"""Observed calls between two services."""

from typing import Any

from node.observability.traffic.merge import time_text

NOW = 1_800_000_000.0


def pair(source: str, destination: str, *requests: tuple[str, str], at: float = NOW, **more: Any) -> dict[str, Any]:
    rows = [{"Method": method, "Path": path, "LastSeen": time_text(at)} for method, path in requests]
    whole = {"Protocol": "tcp", "Calls": 3, "Refusals": 0, "Audited": 0, "Active": 0, "LastCall": time_text(at)}
    names = {"Source": source, "Destination": destination, "LastRefusal": "", "LastAudited": "", "Requests": rows}
    return whole | names | more
