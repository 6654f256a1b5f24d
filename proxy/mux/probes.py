"""Probes: streams with which an agent asks a sidecar whether it would accept a call to its service.

The stream is opened for the service's name plus ``:try``, which is not a valid service name. It is always refused:
with the code NORMAL if the call would be admitted and the app accepts connections, otherwise with the code and reason
that a call would get. With NORMAL, the reason is empty unless the app's response to the caller's last request was
invalid, in which case the reason describes the error. The app never sees a probe.
"""

from typing import Final

SUFFIX: Final = ":try"
APP_ACCEPT_S: Final = 3.0
"""How long the app may take to accept the connection. The prober waits slightly longer."""


def probe_name(service: str) -> str:
    """Return the name with which a probe's stream is opened."""
    return service + SUFFIX


def probed_service(name: str) -> str:
    """Return the service that a stream probes; empty for an ordinary call."""
    return name.removesuffix(SUFFIX) if name.endswith(SUFFIX) else ""
