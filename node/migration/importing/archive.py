"""Reads a Consul snapshot file into the responses that Consul's API would return.

The archive format is that of `raftstate.storage.archive`. Record types and fields follow Consul's `agent/structs`.
"""

import base64
import datetime
import hashlib
import os
import tarfile
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import msgpack

from node.api.client.subject import quote
from node.host.paths import is_file
from node.host.pipes import SNAPSHOT_BYTES_MAX, is_pipe, rereadable
from raftstate.entries import INTENTIONS
from raftstate.model.values.durations import format_duration
from raftstate.model.values.times import format_time
from raftstate.storage.archive import LICTOR_RECORD
from raftstate.user_errors import UserFacingError

REGISTER = 0
KEY = 2
SESSION = 3
QUERY = 7
INTENTION = 12
CA_CONFIG = 15
TOKEN = 17
POLICY = 19
ENTRY = 22
ROLE = 23
RULE = 25
METHOD = 27
PEERING = 35
_LISTS = {
    SESSION: "/v1/session/list", QUERY: "/v1/query", INTENTION: "/v1/connect/intentions", TOKEN: "/v1/acl/tokens",
    POLICY: "/v1/acl/policies", ROLE: "/v1/acl/roles", METHOD: "/v1/acl/auth-methods",
    RULE: "/v1/acl/binding-rules", PEERING: "/v1/peerings",
}  # fmt: skip
"""Record types that map directly to the rows of a list endpoint."""
_DURATIONS = (
    "Interval",
    "Timeout",
    "DeregisterCriticalServiceAfter",
    "ConnectTimeout",
    "RequestTimeout",
    "IdleTimeout",
    "BaseEjectionTime",
    "MaxTokenTTL",
    "TTL",
)
"""Fields that the file stores as nanoseconds and the API returns as strings."""
_USER_MAPS = ("Config", "Meta", "NodeMeta", "ServiceMeta", "LegacyMeta", "Add", "Set")
"""Fields whose keys the user chooses, and whose empty values are significant."""
_TIMES = ("ExpirationTime",)
_INTERNAL_FIELDS = ("LocallyRegisteredAsSidecar",)
"""Fields that the API does not show."""
_YEAR_1 = datetime.datetime(1, 1, 1, tzinfo=datetime.UTC)


class BadSnapshot(UserFacingError):
    """A file is not a complete snapshot of Consul."""


def is_snapshot(address: str) -> bool:
    """Whether ``-from`` names a file rather than a cluster's address."""
    is_path = "://" not in address and (address.endswith(".snap") or address.startswith(("/", ".")))
    return is_path or os.path.isfile(address) or is_pipe(address)


def read_snapshot(path: str) -> dict[str, Any]:
    """Return the API responses by path. Raises UserFacingError if the file is not a valid Consul snapshot."""
    responses: dict[str, Any] = {"/v1/kv/?recurse": [], "/v1/catalog/nodes": [], "/v1/health/state/any": []}
    responses |= {name: [] for name in _LISTS.values()}
    if not (is_file(path) or is_pipe(path)):
        raise BadSnapshot(f"-from {path}: no such file")
    try:
        for type_, record in records(_read_state(path)):
            if type_ == LICTOR_RECORD:
                raise BadSnapshot(f"{path} is a snapshot of Lictor, not of Consul: use lictor snapshot restore")
            _add_record(responses, type_, record)
        _resolve_links(responses)
    except (OSError, EOFError, zlib.error, tarfile.TarError, msgpack.UnpackException, ValueError, KeyError) as error:
        raise BadSnapshot(f"{path} is not a complete Consul snapshot: {_first_line(error)}") from None
    return responses


def _resolve_links(responses: dict[str, Any]) -> None:
    """Update the links of tokens and roles. The file has the names from when they were written, and dead links."""
    for field, type_ in (("Policies", POLICY), ("Roles", ROLE)):
        names = {row["ID"]: row["Name"] for row in responses[_LISTS[type_]]}
        for row in (*responses[_LISTS[TOKEN]], *responses[_LISTS[ROLE]]):
            ids = [link["ID"] for link in row.get(field, ()) if link["ID"] in names]
            row[field] = [{"ID": id, "Name": names[id]} for id in ids]


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0].rstrip(":") or type(error).__name__


def _read_state(path: str) -> bytes:
    with tarfile.open(rereadable(path, SNAPSHOT_BYTES_MAX)) as archive:
        return verified_state(archive)


def verified_state(archive: tarfile.TarFile) -> bytes:
    """Return the state in a snapshot's archive. Raises ValueError or KeyError if it is incomplete."""
    files = {member.name: file.read() for member in archive if (file := archive.extractfile(member))}
    checksums = dict(line.split()[::-1] for line in files.pop("SHA256SUMS").decode().splitlines())
    if checksums != {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}:
        raise ValueError("its checksums do not match")
    return files["state.bin"]


def _unpacker(data: bytes) -> msgpack.Unpacker:
    values = msgpack.Unpacker(raw=True, strict_map_key=False, max_buffer_size=len(data) or 1)
    values.feed(data)
    return values


def records(state: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the type and the content of each record."""
    values = _unpacker(state)
    values.unpack()  # the header
    while type_ := values.read_bytes(1):
        yield type_[0], values.unpack()


def _add_record(responses: dict[str, Any], type_: int, record: Any) -> None:
    if type_ == ENTRY:
        entry = _read_entry(record)
        if entry["Kind"] == INTENTIONS:
            responses[_LISTS[INTENTION]] += _sources(entry)
        else:
            responses.setdefault(f"/v1/config/{entry['Kind']}", []).append(entry)
    elif type_ == KEY:
        value = base64.b64encode(record.pop(b"Value") or b"").decode()
        responses["/v1/kv/?recurse"].append(_to_json(record) | {"Value": value})
    elif type_ == REGISTER:
        _register(responses, _to_json(record))
    elif type_ == CA_CONFIG:
        responses["/v1/connect/ca/configuration"] = _to_json(record)
    elif type_ in _LISTS:
        responses[_LISTS[type_]].append(_to_json(record))


def _read_entry(record: bytes) -> dict[str, Any]:
    """Return a configuration entry: the record holds its kind, then a request with the entry."""
    values = _unpacker(record)
    values.unpack()
    entry = values.unpack()[b"Entry"]
    if isinstance(entry, bytes):  # proxy-defaults is encoded once more, and padded
        entry = _unpacker(entry).unpack()
    return dict(_to_json(entry))


def _sources(entry: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the intentions of a ``service-intentions`` entry, as the API lists them."""
    for source in entry.get("Sources") or ():
        yield {
            "ID": source.get("LegacyID") or "",
            "SourceName": source["Name"],
            "SourceNS": source.get("Namespace"),
            "SourcePeer": source.get("Peer"),
            "DestinationName": entry["Name"],
            "Action": source.get("Action"),
            "Permissions": source.get("Permissions"),
            "Description": source.get("Description"),
            "Meta": entry.get("Meta") or source.get("LegacyMeta"),
            "JWT": entry.get("JWT"),
            "ModifyIndex": entry.get("ModifyIndex", 0),
        }


def _register(responses: dict[str, Any], request: Mapping[str, Any]) -> None:
    """Add a registration record. A node comes first, followed by its services and checks."""
    node = request["Node"]
    services = responses.setdefault(f"/v1/catalog/node-services/{quote(node)}", {"Services": []})["Services"]
    if request.get("Service"):
        services.append(request["Service"])
    elif request.get("Check"):
        responses["/v1/health/state/any"].append(request["Check"])
    else:
        node_fields = {name: request.get(name) for name in ("ID", "Node", "Address", "TaggedAddresses", "PeerName")}
        responses["/v1/catalog/nodes"].append(node_fields | {"Meta": request.get("NodeMeta")})


def _to_json(value: Any, name: str = "") -> Any:
    """Convert a value to its JSON form in the API."""
    if name in _USER_MAPS:
        return _decoded(value)
    if isinstance(value, dict):
        fields = {key.decode(): item for key, item in value.items() if item not in (None, b"")}
        return {key: _to_json(item, key) for key, item in fields.items() if key not in _INTERNAL_FIELDS}
    if isinstance(value, list):
        return [_to_json(item) for item in value]
    if name == "Weight" and isinstance(value, float):
        return round(value, 2)  # stored with single precision
    if name in _TIMES and isinstance(value, bytes):
        return _time(value)
    if name in _DURATIONS and isinstance(value, int):
        return format_duration(value / 1e9)
    return _decoded(value)


def _decoded(value: Any) -> Any:
    if isinstance(value, dict):
        return {_decoded(key): _decoded(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(_decoded, value))
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value


def _time(value: bytes) -> str:
    """Decode a time in Go's binary format: version, seconds since the year 1, nanoseconds and zone."""
    return format_time(_YEAR_1 + datetime.timedelta(seconds=int.from_bytes(value[1:9], "big")))
