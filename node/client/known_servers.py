"""The servers that a client agent knows: those of its configuration, and those that a server has named since.

The latter are saved, so that an agent finds the cluster after a restart even if all servers of its file are gone.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

import msgspec

from node.host.files import write_private

log = logging.getLogger("lictor.rpc")


class KnownServers:
    """Addresses (``host:port``) by server name. `learned` is empty until a server has answered."""

    def __init__(self, configured: Mapping[str, str], path: Path | None = None) -> None:
        self.configured = dict(configured)
        self.learned: dict[str, str] = {}
        self._path = path
        if path is not None:
            self.learned = _load(path)

    def current(self) -> dict[str, str]:
        """Return the servers of the cluster as far as known."""
        return self.learned or self.configured

    def candidates(self) -> list[tuple[str, str]]:
        """Return each (name, address) to try, those of the configuration last."""
        return list(dict.fromkeys([*self.learned.items(), *self.configured.items()]))

    def learn(self, servers: Mapping[str, str]) -> bool:
        """Take the servers that a server has named; return whether they have changed, and are to be saved."""
        if not servers or self.learned == servers:
            return False
        self.learned = dict(servers)
        return True

    def save(self) -> None:
        """Save what was learned. Blocks on the disk."""
        if self._path is None:
            return
        try:
            write_private(self._path, msgspec.json.encode(self.learned))
        except OSError as error:
            log.warning("cannot save the server addresses in %s: %s", self._path, error)


def _load(path: Path) -> dict[str, str]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, str])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        log.warning("cannot read %s; it will be rewritten when a server responds: %s", path, error)
        return {}
