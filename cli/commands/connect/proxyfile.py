"""``proxy.json``: describes the services that have a sidecar.

    {"services": [{"name": "web", "port": 8080, "id": "web-1", "protocol": "http", "public_port": 20000,
                   "upstreams": [{"name": "backend", "service": "api", "port": 8080, "bind_port": 21000,
                                  "config": {"locality": "zone"}}]}]}

Only ``name`` and ``port`` are required. All errors are reported at once, each with its path in the file.
"""

import ipaddress
import json
from typing import Any

from cli.errors import UsageError
from cli.terminal.flags import suggest
from cli.terminal.input.files import JSON, parse_text
from node.host.text_files import NotText, read_text
from node.processes.sidecar.service import ProxyService
from node.processes.sidecar.upstreams import UpstreamSpec, parse_upstream
from raftstate.model.rows.ports import ServicePort, default_port, port_name_problem, ports_from_pairs, ports_problem
from raftstate.model.values.address import LOOPBACK, is_loopback
lazy from proxy.clusters.settings import ignored_settings

PROTOCOLS = ("tcp", "http", "http2", "grpc")
_SERVICE_KEYS = (
    "name", "port", "id", "protocol", "app_address", "public_address", "public_port", "bind_address", "bind_port",
    "upstreams", "workers", "ports",
)  # fmt: skip
MAX_WORKERS = 64
_UPSTREAM_KEYS = ("name", "service", "port", "bind_address", "bind_port", "config")


class _Reader:
    """Converts the file's JSON to values, collecting all errors."""

    def __init__(self) -> None:
        self.errors: list[str] = []

    def fail(self, path: str, text: str) -> None:
        self.errors.append(f"{path}: {text}" if path else text)

    def keys(self, path: str, value: Any, known: tuple[str, ...]) -> dict[str, Any]:
        if not isinstance(value, dict):
            self.fail(path, "must be an object")
            return {}
        for key in value:
            if key not in known:
                hint = suggest(key, known) or f" Known: {', '.join(known)}."
                self.fail(f"{path}.{key}" if path else key, f"unknown key.{hint}")
        return value

    def text(self, path: str, value: Any, *, required: bool = False) -> str:
        if value is None and not required:
            return ""
        if not isinstance(value, str) or not value:
            self.fail(path, "is missing" if value is None else "must be a non-empty string")
            return ""
        return value

    def number(self, path: str, value: Any, what: str, minimum: int, maximum: int) -> int:
        if isinstance(value, bool) or not isinstance(value, int) or not minimum <= value <= maximum:
            self.fail(path, f"must be a {what} from {minimum} to {maximum}, not {json.dumps(value)}")
            return minimum
        return value

    def port(self, path: str, entry: dict[str, Any], key: str) -> int:
        """Read an optional port; 0 if it is absent."""
        return self.number(f"{path}.{key}", entry[key], "port", 1, 65535) if key in entry else 0

    def address(self, path: str, value: Any) -> str:
        """Read an IP address. Hostnames are rejected because their addresses can change."""
        text = self.text(path, value)
        if text:
            try:
                ipaddress.ip_address(text)
            except ValueError:
                self.fail(path, f"must be an IP address, not {text!r}")
        return text

    def settings(self, path: str, value: Any) -> dict[str, Any]:
        if not isinstance(value, dict):
            self.fail(path, "must be an object")
            return {}
        if value:
            for problem in ignored_settings(value):
                self.fail(path, problem)
        return value

    def upstream(self, path: str, value: Any) -> UpstreamSpec | None:
        if isinstance(value, str):
            try:
                return parse_upstream(value)
            except UsageError as error:
                self.fail(path, str(error))
                return None
        entry = self.keys(path, value, _UPSTREAM_KEYS)
        name = self.text(f"{path}.name", entry.get("name"), required=True)
        service = self.text(f"{path}.service", entry.get("service"))
        port_name = entry["port"] if isinstance(entry.get("port"), str) and not entry["port"].isdigit() else ""
        if port_name and (problem := port_name_problem(port_name)):
            self.fail(f"{path}.port", problem)
        port = 0 if port_name else self.port(path, entry, "port")
        bind_port = self.port(path, entry, "bind_port")
        bind_address = self.address(f"{path}.bind_address", entry.get("bind_address"))
        if bind_address and not is_loopback(bind_address):
            self.fail(f"{path}.bind_address", f"must be a loopback address, such as ::1, not {bind_address}")
        if not name:
            return None
        config = self.settings(f"{path}.config", entry.get("config", {}))
        try:
            spec = parse_upstream(f"{name}={service}" if service else name)
        except UsageError as error:
            self.fail(path, str(error))
            return None
        service = spec.service or (spec.name if port_name else "")
        return UpstreamSpec(
            spec.name, service, port, bind_port, config, bind_address or LOOPBACK, spec.cluster, port_name
        )

    def named_ports(self, path: str, value: Any, port: int) -> tuple[ServicePort, ...]:
        """Read ``{"NAME": PORT, …}``. ``port`` is the entry's single port, if it has one too."""
        if not isinstance(value, dict):
            self.fail(path, "must be an object")
            return ()
        ports = ports_from_pairs((name, self.port(path, value, name)) for name in value)
        if problem := ports_problem(ports, port):
            self.fail(path, problem)
        return ports

    def service(self, path: str, value: Any) -> ProxyService:
        entry = self.keys(path, value, _SERVICE_KEYS)
        protocol = self.text(f"{path}.protocol", entry.get("protocol")) or ""
        if protocol and protocol not in PROTOCOLS:
            self.fail(f"{path}.protocol", f"must be one of {', '.join(PROTOCOLS)}, not {protocol!r}")
        upstreams = entry.get("upstreams", [])
        if not isinstance(upstreams, list):
            self.fail(f"{path}.upstreams", "must be a list")
            upstreams = []
        bind_config: dict[str, Any] = {}
        if address := self.address(f"{path}.bind_address", entry.get("bind_address")):
            bind_config["bind_address"] = address
        if bind_port := self.port(path, entry, "bind_port"):
            bind_config["bind_port"] = bind_port
        specs = [
            self.upstream(f"{path}.upstreams[{position}]", upstream) for position, upstream in enumerate(upstreams)
        ]
        port = self.number(f"{path}.port", entry.get("port", 0), "port", 0, 65535)
        ports = self.named_ports(f"{path}.ports", entry.get("ports", {}), port)
        return ProxyService(
            name=self.text(f"{path}.name", entry.get("name"), required=True),
            port=port or default_port(ports),
            ports=ports,
            id=self.text(f"{path}.id", entry.get("id")),
            protocol=protocol,
            public_port=self.port(path, entry, "public_port"),
            app_address=self.address(f"{path}.app_address", entry.get("app_address")) or LOOPBACK,
            public_address=self.text(f"{path}.public_address", entry.get("public_address")),
            config=bind_config,
            upstreams=tuple(item for item in specs if item is not None),
            workers=self.number(f"{path}.workers", entry.get("workers", 1), "number", 1, MAX_WORKERS),
        )


def parse_proxy_file(text: str, path: str) -> tuple[ProxyService, ...]:
    """Parse the text of a proxy file. Raises :class:`UsageError` with all errors, by their path in the file."""
    value = parse_text(text, JSON, path)
    reader = _Reader()
    entries = reader.keys("", value, ("services",)).get("services")
    services: list[ProxyService] = []
    if not isinstance(entries, list) or not entries:
        if isinstance(value, dict):
            reader.fail("services", "must be a list with at least one service")
    else:
        services = [reader.service(f"services[{position}]", entry) for position, entry in enumerate(entries)]
    if reader.errors:
        raise UsageError(f"{path}: " + "; ".join(reader.errors))
    return tuple(services)


def read_proxy_file(path: str) -> tuple[ProxyService, ...]:
    """Read a proxy file. Raises :class:`UsageError`."""
    try:
        text = read_text(path)
    except FileNotFoundError:
        raise UsageError(
            f"{path} does not exist. Create it before starting the sidecar, for example: "
            f'{{"services": [{{"name": "web", "port": 8080}}]}}'
        ) from None
    except (OSError, NotText) as error:
        raise UsageError(f"cannot read {path}: {error}") from None
    return parse_proxy_file(text, path)


def select_service(services: tuple[ProxyService, ...], name: str, instance: str, path: str) -> ProxyService:
    """Return the entry that the flags select. Raises :class:`UsageError` if they conflict with the file."""
    matching = [
        service
        for service in services
        if (not name or service.name == name) and (not instance or service.id in ("", instance))
    ]
    if len(matching) == 1:
        return matching[0]
    available = ", ".join(f"{service.name}{f' ({service.id})' if service.id else ''}" for service in services)
    selectors = " ".join([*([f"-name {name}"] if name else []), *([f"-service-id {instance}"] if instance else [])])
    if matching:
        raise UsageError(
            f"{path} has several services that match {selectors or 'the flags'}: {available}. Give -name or an id"
        )
    raise UsageError(
        f"{path} conflicts with the flags: it describes {available}, but the flags specify {selectors}. Use this "
        "service's file, or omit -proxy"
    )
