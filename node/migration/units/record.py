"""What the migration remembers about this host's Consul, for when it no longer runs.

Only root can write it, because it names units that root's commands stop and start.
"""

from pathlib import Path
from typing import Any

import msgspec

from node.api.client.client import ApiClient
from node.api.client.tls_settings import TlsSettings
from node.host.files import write_private
from node.host.stored_files import json_of, read_stored
from node.host.users import User

ETC = Path("/etc/lictor")
FILE = ETC / "migration.json"


class Endpoint(msgspec.Struct, frozen=True):
    """An HTTP API."""

    address: str
    tls: TlsSettings = TlsSettings()

    def api(self, token: str) -> ApiClient:
        """Return a client."""
        return ApiClient(
            self.address, token=token, tls=self.tls, unreachable_advice="Check that the agent is running"
        )


class Record(msgspec.Struct, frozen=True):
    """One host."""

    node: str
    unit: str
    user: User
    data_dir: str
    config_dirs: tuple[str, ...]
    local_api: Endpoint
    api_ports: tuple[int, ...]
    sidecar_units: dict[str, str]
    """Consul's, by instance."""
    consul_servers: tuple[Endpoint, ...] = ()
    """Only a server has them."""
    server_overrides: dict[str, Any] = {}
    """The settings of Lictor's server that do not follow from Consul's files."""
    beside_flags: tuple[str, ...] = ()
    """The arguments of Lictor's server while Consul's still runs."""
    is_handed_over: bool = False
    """Set on a server once it has learned that Lictor is the owner."""
    proxy_ports: tuple[int, ...] = ()
    """The ports of the sidecars that cannot accept a connection without the agent's API."""

    @property
    def units(self) -> tuple[str, ...]:
        """All of Consul's units."""
        return self.unit, *self.sidecar_units.values()


def read_record() -> Record | None:
    """Raises NodeError."""
    advice = "It is needed to finish or undo the migration. Correct that place by hand, or restore the file"
    return read_stored(FILE, json_of(Record), advice)


def save_record(record: Record) -> None:
    """Raises NodeError."""
    ETC.mkdir(exist_ok=True)
    ETC.chmod(0o755)
    write_private(FILE, msgspec.json.encode(record))
