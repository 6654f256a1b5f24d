"""``proxy-defaults``: defaults for all services, which each service can override."""

import json
from typing import Any, override

import msgspec

from raftstate.entries.exposed import exposed_problems
from raftstate.entries.extensions import extension_problems
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.permissive import tls_mode_problems
from raftstate.entries.schema import Entry, Problems, Schema
from raftstate.entries.transparent import transparent_problems
from raftstate.entries.unsupported import CONNECTION_BALANCE, MESH_GATEWAY, NO_LOCALITY, is_non_default
from raftstate.model.proxy.envoy_keys import ENVOY_KEYS, GATEWAY_PREFIXES, JSON_KEYS
from raftstate.model.proxy.plan import PROTOCOLS
from raftstate.model.proxy.settings import DECLARED, NUMBERS, resolve_settings, settings_of
from raftstate.model.values.bounds import TOO_DEEP, bounds_problem
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.suggestions import most_similar

_CONFIG = tuple(dict.fromkeys((*DECLARED, *ENVOY_KEYS)))
"""The ``Config`` keys that sidecars read."""
_NOT_JSON = "is not valid JSON"


class AccessLogs(Schema, frozen=True):
    """``AccessLogs`` of proxy-defaults."""

    enabled: bool = False
    disable_listener_logs: bool = False
    type: str = ""
    path: str = ""
    json_format: str = msgspec.field(default="", name="JSONFormat")
    text_format: str = ""

    @override
    def input_problems(self) -> Problems:
        kind, json_format = self.type or "stdout", self.json_format
        if kind not in ("stdout", "stderr", "file"):
            yield "Type", f"{kind[:80]!r} is not one of stdout, stderr, file"
        elif (kind == "file") != bool(self.path):
            yield "Path", "must be set if Type is file, and only then"
        if json_format and self.text_format:
            yield "TextFormat", "cannot be combined with JSONFormat"
        elif json_format and not json_format.lstrip().startswith("{"):
            yield "JSONFormat", "is not a JSON object"
        elif json_format and (problem := _json_problem(json_format)):
            yield "JSONFormat", problem
        elif self.enabled and (json_format or self.text_format):
            warn("proxy-defaults: the format in AccessLogs applies only to Envoy; Lictor's proxies use their own")


class GlobalEntry(Entry, frozen=True):
    """``proxy-defaults``"""

    config: dict[str, Any] | None = None
    mode: str = ""
    access_logs: AccessLogs | None = None
    mesh_gateway: dict[str, Any] | None = None
    transparent_proxy: dict[str, Any] | None = None
    expose: dict[str, Any] | None = None
    mutual_tls_mode: str = ""
    failover_policy: dict[str, Any] | None = None
    prioritize_by_locality: dict[str, Any] | None = None
    envoy_extensions: list[Any] | None = None

    unsupported_fields = {
        "MeshGateway": MESH_GATEWAY,
        "FailoverPolicy": ("failover always follows the order of a service-resolver's targets", ("sequential",)),
        "PrioritizeByLocality": (NO_LOCALITY, ("none",)),
    }

    @override
    def problems(self) -> Problems:
        yield from extension_problems(self.envoy_extensions)
        protocol = settings_of(self.config).get("protocol", "")
        if protocol not in ("", *PROTOCOLS):
            yield "Config.protocol", f"{protocol!r} is not one of {', '.join(PROTOCOLS)}"

    @override
    def input_problems(self) -> Problems:
        yield from exposed_problems({"Expose": self.expose})
        yield from tls_mode_problems(self.mutual_tls_mode)
        yield from transparent_problems(self.mode, self.transparent_proxy)
        for name, value in (self.config or {}).items():
            at, key = f"Config[{str(name)[:80]!r}]", str(name).lower()
            if key not in _CONFIG and not key.startswith(GATEWAY_PREFIXES) and is_non_default(value, ()):
                similar = most_similar(key[:80], _CONFIG)
                hint = f" (did you mean {similar!r}?)" if similar else ""
                warn(f"proxy-defaults: {at} is stored, but has no effect on Lictor's proxies or Envoy{hint}")
            if key in JSON_KEYS and value and (problem := _json_problem(value)):
                yield at, problem
            if key == "balance_inbound_connections" and is_non_default(value, CONNECTION_BALANCE[1]):
                yield at, CONNECTION_BALANCE[0]
            if key in DECLARED and (problem := DECLARED[key].problem(value)):
                yield at, problem
            if key == "bind_port":  # every release has accepted any value
                if value and not resolve_settings(self.config).bind_port:
                    warn(f"proxy-defaults: {at} is stored, but has no effect: it is not a port")
            elif key in NUMBERS and not _is_number(value):
                yield at, f"{value!r} is not a non-negative number"


def _is_number(value: Any) -> bool:
    """Whether a value is a non-negative number, possibly quoted."""
    if isinstance(value, str):
        return value.isascii() and value.isdigit()
    return isinstance(value, int | float) and not isinstance(value, bool) and value >= 0


def _json_problem(text: Any) -> str:
    """Return why a value is not a string with JSON objects, which Consul separates by commas; empty if it is."""
    if not isinstance(text, str):
        return _NOT_JSON
    try:
        problem = bounds_problem(json.loads(f"[{text}]"))
    except ValueError:
        return _NOT_JSON
    except RecursionError:
        problem = TOO_DEEP
    return problem and f"cannot be used, because {problem}"


PROXY_DEFAULTS = Kind(
    "proxy-defaults",
    GlobalEntry,
    read="anyone",
    write="mesh",
    only_name="global",
    accepts_mode=True,
    always_included=("TransparentProxy", "MeshGateway", "Expose"),
    editor=EditorHelp(
        label="Proxy defaults",
        description=(
            "Defaults for all services, which each service can override. There is only one entry, named global."
        ),
        fields={"Config.protocol": "tcp, http, http2 or grpc"},
        template={"Config": {"protocol": "http"}},
    ),
)
