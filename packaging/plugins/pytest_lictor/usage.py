"""Whether a fault between two services has met a call, according to the counters of their sidecars.

With ``fail``, ``path`` or ``percent``, a request must have got the fault. Otherwise, an open connection counts as a
call.
"""

import re
from collections import Counter
from http.client import HTTPException
from typing import Any

from pytest_lictor.endpoint import Endpoint
from pytest_lictor.program import Program

_ADMIN_LINE = re.compile(r"^  admin +http://(127\.0\.0\.1:[0-9]+)/stats$", re.MULTILINE)
"""A sidecar prints it when it starts."""
_REQUEST_COUNTERS = ("lictor_http_requests_total", "lictor_grpc_calls_total")
_FAULT_COUNTER = "lictor_http_faults_total"


class _Unknown(Exception):
    """Some sidecar cannot be asked: it is down, shared, or not one of the cluster's."""


class Usage:
    """Create it before the fault begins. It reports a fault as unused only if the counters prove that.

    They count each request that gets a fault. They do not show what an open connection carries, so for a fault of
    connections, that counts as a call.
    """

    def __init__(self, program: Program, source: str, destination: str, *, selects_requests: bool) -> None:
        self._program = program
        self._parties = (source, destination)
        self._selects_requests = selects_requests
        self._before = self._read()
        self._after: Counter[str] | None = None
        self._has_ended = False

    def end(self) -> None:
        """Call this when the fault ends. Idempotent."""
        if not self._has_ended and self._before is not None:
            self._after = self._read()
        self._has_ended = True

    @property
    def is_unused(self) -> bool:
        before = self._before
        after = self._after
        if before is None or after is None or before["starts"] != after["starts"]:
            return False
        if self._selects_requests:
            return before["faults"] == after["faults"]
        return before == after and not after["open"]

    @property
    def advice(self) -> str:
        """The likely causes of an unused fault."""
        if self._before and self._after and self._after["requests"] > self._before["requests"]:
            return "Other requests arrived. Check its path, or make enough requests for its percent."
        return "No call arrived. The app may have cached the result, or may not use the address in its environment."

    def _read(self) -> Counter[str] | None:
        if not self._program.is_open:
            return None
        rows = [row for row in self._program.status() if "service" in row]
        callers, callees = (
            [row for row in rows if party in (row["service"], row["name"])] for party in self._parties
        )
        if not callers or not callees:
            return None
        pair = {"source": callers[0]["service"], "destination": callees[0]["service"]}
        try:
            return sum((self._counts(row, pair) for row in (*callers, *callees)), Counter())
        except _Unknown, OSError, HTTPException, ValueError:
            return None

    def _counts(self, instance: dict[str, Any], pair: dict[str, str]) -> Counter[str]:
        log = self._program.directory / "logs" / f"{instance['name']}.log"
        addresses = _ADMIN_LINE.findall(log.read_text(errors="replace"))
        if instance["state"] != "running" or not addresses:
            raise _Unknown
        stats = Endpoint.parse(addresses[-1]).get("/stats").json()
        counts = Counter(starts=len(addresses))
        for row in stats["pairs"]:
            if pair.items() <= row.items():
                counts.update(connections=row["connections_total"], open=row["connections_active"])
                counts.update(bytes=row["bytes_from_app"] + row["bytes_to_app"])
        for sample in stats["gauges"]:
            if sample["name"] in _REQUEST_COUNTERS and pair.items() <= sample["labels"].items():
                counts["requests"] += sample["value"]
        for sample in stats["counters"]:
            if sample["name"] == _FAULT_COUNTER and pair.items() <= sample["labels"].items():
                counts["faults"] += sample["value"]
        return counts
