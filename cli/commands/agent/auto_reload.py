"""Reloads an agent when its configuration files or certificates change (Consul's ``auto_reload_config``)."""

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from cli.errors import UsageError
from node.config.settings import NodeConfig
from node.host.paths import files_at
lazy from node.config.consul.agent import Definitions

POLL_INTERVAL_S = 1.0
Fingerprint = frozenset[tuple[str, int, int, int]]


def fingerprint(files: Iterable[Path]) -> Fingerprint:
    """Return a fingerprint of those files that exist; empty if they cannot be listed."""
    stats = []
    try:
        for file in files:
            with suppress(OSError):  # such as a certificate that nothing uses
                stats.append((str(file), file.stat()))
    except OSError, UsageError:
        return frozenset()
    return frozenset((name, item.st_ino, item.st_size, item.st_mtime_ns) for name, item in stats)


def certificate_files(definitions: Definitions | None, node: NodeConfig | None = None) -> Iterator[Path]:
    """Yield the certificates, keys and CAs that the operator has named. ``node`` is from a ``cluster.toml``."""
    names = list(definitions.certificate_files) if definitions is not None else []
    if node is not None:
        names += [node.https_client_ca_file, node.grpc_tls_client_ca_file]
    if node is not None and not node.requests_api_certificate:
        names += [node.https_cert_file, node.https_key_file, node.grpc_tls_cert_file, node.grpc_tls_key_file]
    for name in filter(None, names):
        with suppress(OSError):
            yield from files_at(name)


def signal_reload() -> bool:
    """Send SIGHUP to this process, but only once it has a handler: the default action would kill it."""
    if signal.getsignal(signal.SIGHUP) in (signal.SIG_DFL, None):
        return False
    os.kill(os.getpid(), signal.SIGHUP)
    return True


class ChangeDetector:
    """Decides when to reload: once per change, when the files have been stable for one poll interval."""

    def __init__(self, state: Fingerprint) -> None:
        self._reloaded = state
        self._last = state

    def due(self, state: Fingerprint) -> bool:
        """Whether the files should be reloaded; call `done` after reloading."""
        stable = state == self._last
        self._last = state
        return stable and state != self._reloaded

    def done(self) -> None:
        self._reloaded = self._last


@contextmanager
def auto_reload(files: Callable[[], Iterable[Path]], *, enabled: bool) -> Iterator[None]:
    """Reload on changes while the agent runs, if ``enabled``."""
    if not enabled:
        yield
        return
    stop_event = threading.Event()
    detector = ChangeDetector(fingerprint(files()))

    def watch() -> None:
        while not stop_event.wait(POLL_INTERVAL_S):
            if detector.due(fingerprint(files())) and signal_reload():
                detector.done()

    thread = threading.Thread(target=watch, name="auto_reload_config", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop_event.set()
        thread.join()
