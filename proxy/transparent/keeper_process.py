"""Starts the namespace keeper (:mod:`proxy.transparent.keeper`)."""

import json
import os
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from proxy.net import namespace
from proxy.transparent.errors import NamespaceError
from proxy.transparent.running import KEEPER_MODULE
from proxy.transparent.settings import NamespaceSettings

START_TIMEOUT_S = 90.0
"""Covers the timeouts of both container engines and of nft."""
EXIT_TIMEOUT_S = 2.0
_ROOT = str(Path(__file__).resolve().parents[2])
"""Import path of this package for the keeper, whatever its working directory."""


class KeeperProcess:
    """A keeper that this process has started, and the control socket to it."""

    def __init__(self, settings: NamespaceSettings, names: tuple[str, ...] = ()) -> None:
        """Return once the namespace is ready, or the keeper waits for a stopped container. Raises UserFacingError.

        ``names``: the service and the instance ID, by which ``lictor exec`` finds a private namespace.
        """
        self.control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        arguments = str(theirs.fileno()), json.dumps(asdict(settings)), *(names if settings.is_private else ())
        path = os.pathsep.join(filter(None, (_ROOT, os.environ.get("PYTHONPATH"))))
        try:
            with theirs:
                self._process = subprocess.Popen(
                    [sys.executable, "-PXlictor", "-m", KEEPER_MODULE, *arguments],
                    stdin=subprocess.DEVNULL,
                    pass_fds=(theirs.fileno(),),
                    env={**os.environ, "PYTHONPATH": path},
                )
        except OSError as error:
            self.control.close()
            raise NamespaceError(f"cannot start the namespace keeper: {error.strerror}") from None
        self.pid = self._process.pid
        if failure := self._await_start():
            self._process.kill()
            self.stop()
            raise NamespaceError(failure)

    def _await_start(self) -> str:
        """Return why the keeper failed to start; empty if it succeeded."""
        self.control.settimeout(START_TIMEOUT_S)
        try:
            message, _ = namespace.receive(self.control)
        except OSError as error:
            return f"the namespace keeper did not start: {error}"
        self.control.setblocking(False)
        return str(message[0]) if message else "the namespace keeper exited; see its output"

    def stop(self) -> None:
        """Close the control socket, and wait briefly for the keeper. It keeps running for a successor."""
        self.control.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_TIMEOUT_S)
