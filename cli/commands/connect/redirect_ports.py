"""Finds a registered sidecar's ports for ``redirect-traffic``, which runs at boot and so must not need a server.

Without servers, the configuration entries come from the agent's cache. That takes a token that the agent can verify
without them, which only a sidecar's is, so the last resort is a copy of the ports from the previous run.
"""

import hashlib
import os
import sys
from collections.abc import Mapping
from contextlib import redirect_stdout, suppress
from pathlib import Path
from typing import Any

import msgspec

from cli.api.host_defaults import agent_address, is_host_agent
from cli.errors import CliError, NoAgent, Rejected, UserFacingError
from cli.terminal.output import note
from node.api.client.client import ApiClient
from node.host.stored_files import json_of, read_or_ignore
from node.processes.sidecar.startup import RetryingApi, fetch_startup, is_temporary, note_cached
from proxy.redirect.registration import SidecarPorts, ports_of
from raftstate.model.rows.catalog import SIDECAR_SUFFIX
lazy from node.api.client.results import AgentServiceRow, NodeServiceList, ServiceRow

WAIT_S = 60.0
"""The default of ``-wait``."""
SERVERS_TIMEOUT_S = 3.0
"""How long the servers have to respond before cached data is used."""
STATE_DIRECTORY = Path("/var/lib/lictor-redirect")
"""Not below the agent's directory, whose owner must not control what root loads."""
SAVED_SIDECARS_MAX = 256


class RegisteredPorts:
    """The ports of a sidecar, given its ID or its instance's. With ``node``, they are read from the catalog."""

    def __init__(self, api: RetryingApi, proxy_id: str, node: str = "") -> None:
        self._api = api
        self._proxy_id = proxy_id
        self._node = node
        address = agent_address() if is_host_agent(api.address) else api.address
        key = msgspec.json.encode([address, api.datacenter, node, proxy_id.removesuffix(SIDECAR_SUFFIX)])
        self._file = STATE_DIRECTORY / f"{hashlib.sha256(key).hexdigest()[:32]}.json"

    def fetch(self) -> SidecarPorts:
        """Return the ports. Wait for the agent, and for the servers if nothing is cached. Raises UserFacingError."""
        with redirect_stdout(sys.stderr):  # -dry-run prints only the rules
            self._api.agent.version().send(accepted=(403, 404))
            try:
                return self._read(
                    self._api.retrying_for(0).copy_with(wait_s=min(self._api.wait_s, SERVERS_TIMEOUT_S))
                )
            except UserFacingError as error:
                if not is_temporary(error):
                    raise
                if not isinstance(error, NoAgent) and (saved := self._saved()):
                    note("No server is reachable: using the ports of the previous run")
                    return saved
            return self._read(self._api)

    def save(self, ports: SidecarPorts) -> None:
        """Keep the ports for a later run without servers, if this user may."""
        with suppress(OSError):
            if self._saved() != ports:
                STATE_DIRECTORY.mkdir(mode=0o700, exist_ok=True)
                (new := self._file.with_suffix(".new")).write_bytes(msgspec.json.encode(ports))
                new.replace(self._file)
            self._file.touch()
            oldest_first = sorted(STATE_DIRECTORY.iterdir(), key=lambda file: file.stat().st_mtime)
            for unused in oldest_first[:-SAVED_SIDECARS_MAX]:
                unused.unlink()

    def _saved(self) -> SidecarPorts | None:
        return read_or_ignore(self._file, json_of(SidecarPorts)) if os.access(self._file, os.R_OK) else None

    def _read(self, api: ApiClient) -> SidecarPorts:
        proxy_id = self._proxy_id
        node = self._node
        rows: Mapping[str, ServiceRow | AgentServiceRow]
        if node:
            listing: NodeServiceList | None = api.catalog.node_services(node).fetch()
            services = listing["Services"] if listing else None  # either may be null for an unknown node
            rows = {row["ID"]: row for row in services or ()}
        else:
            rows = api.agent.services().fetch()
        candidates = (rows.get(proxy_id), rows.get(proxy_id + SIDECAR_SUFFIX))
        row = next(
            (row for row in candidates if row and (row.get("Proxy") or {}).get("DestinationServiceName")), None
        )
        if row is None:
            raise CliError(
                f"no sidecar {proxy_id!r} is registered {f'on the node {node}' if node else 'with this agent'}, or "
                "the ACL token may not read it: register it first, or use -proxy-inbound-port instead of -proxy-id"
            )
        service = row["Proxy"]["DestinationServiceName"]
        instance = row["Proxy"].get("DestinationServiceID", "")
        app = rows.get(instance)
        app_ports = [item.get("Port", 0) for item in app.get("Ports") or (app,)] if app else [0]
        return ports_of(row, *_defaults(api, service, instance), app_ports=app_ports)


def _defaults(api: ApiClient, service: str, instance: str) -> list[dict[str, Any]]:
    """Return those of ``service-defaults`` and ``proxy-defaults`` that exist, in this order."""
    try:
        names = ("service-defaults", service), ("proxy-defaults", "global")
        entries = [api.config.entry(kind, name, {"stale": ""}).find() for kind, name in names]
    except UserFacingError as error:
        with suppress(Rejected):  # the token may only read
            if is_temporary(error) and (cached := fetch_startup(api, service, instance).default_entries) is not None:
                note_cached("service-defaults and proxy-defaults")
                return cached
        raise
    return [entry for entry in entries if entry is not None]
