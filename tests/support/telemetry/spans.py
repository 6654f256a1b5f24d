"""Recorded spans for an exporter."""

import time

from proxy.telemetry.access_log import Entry
from proxy.telemetry.tracing import RequestTrace

TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
ENTRY = Entry("inbound", "http/1.1", "web", "web-1", "db", "db-1", "GET", "/x", 200, "app", 12, 0.5)


def recorded(flags: int = 1) -> Entry:
    return ENTRY._replace(trace=RequestTrace(TRACE, PARENT, "a" * 16, flags, began_ns=time.time_ns()))
