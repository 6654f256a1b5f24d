"""The service names that shell completion offers. The user is waiting, so none are offered if the agent is slow or
unreachable.
"""

from __future__ import annotations

import re
import shlex
import threading
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from cli.client import Api
from cli.connection import CONNECTION_FLAGS
from cli.errors import CliError
from cli.flags import Args

TIMEOUT_S = 1.0
_PLAIN_NAME = re.compile(r"\w[\w.-]*", re.ASCII)
"""Names come from the network, so they are offered only if no character is special to a shell or a terminal."""


def service_names(line: str) -> list[str]:
    """Return the services known to the agent that a partial command line would use."""
    names: list[str] = []

    def fetch() -> None:
        with suppress(CliError, ValueError, RuntimeError):
            services = Api.of(_connection_args(line)).get("/v1/catalog/services").json()
            names.extend(services if isinstance(services, dict) else ())

    thread = threading.Thread(target=fetch, daemon=True)  # the timeout covers DNS lookups and retries too
    thread.start()
    thread.join(TIMEOUT_S)
    return sorted(name for name in names if _PLAIN_NAME.fullmatch(name) and not name.endswith("-sidecar-proxy"))


def _connection_args(line: str) -> Args:
    """Return the line's connection flags, such as ``-http-addr``. Raises ValueError for an unclosed quote."""
    known = {flag.name for flag in CONNECTION_FLAGS if not flag.switch}
    values: dict[str, object] = {"stale": True, "wait": 0.0}
    for word, following in pairwise([*shlex.split(line), ""]):
        name, has_value, value = word.lstrip("-").partition("=")
        if word.startswith("-") and name in known and (value := value if has_value else following):
            values[name] = str(Path(value).expanduser()) if value.startswith("~") else value
    return Args(values, (), ())
