"""Stops what a test has finished with, without the waits that only protect a running mesh."""

import signal
import subprocess
from collections.abc import Iterable
from typing import Any

from node.server.node import ServerNode


def ask_to_stop(process: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM, or SIGINT to a sidecar that wraps no command.

    After SIGTERM, a sidecar with upstreams keeps them open for four seconds, for the last calls of its app.
    """
    words = process.args if isinstance(process.args, list | tuple) else ()
    process.send_signal(signal.SIGINT if "connect" in words and "--" not in words else signal.SIGTERM)


def skip_leadership_transfer(servers: Iterable[ServerNode]) -> None:
    """Prepare servers to stop together. The leader would otherwise wait over a second for a successor."""

    async def skip(**_: Any) -> None:
        pass

    for server in servers:
        server.replica.membership.transfer_leadership = skip  # type: ignore[assignment]
