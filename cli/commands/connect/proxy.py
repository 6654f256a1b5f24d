"""``lictor connect proxy``: runs the sidecar with the flags of Consul's built-in proxy."""

import json
import math
import tempfile
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from cli.api.client import API_FLAGS, Api
from cli.commands.connect.serving import apply_log_format
from cli.errors import UsageError, UserFacingError
from cli.terminal.flags import Args
from cli.terminal.output import note
from node.host.temporary import temporary_directory
from node.processes.sidecar.registered import fetch_registration
from node.processes.sidecar.startup import RetryingApi
from raftstate.model.rows.catalog import SIDECAR_SUFFIX
from raftstate.model.values.address import LOOPBACK, parse_address


def entry_from_flags(args: Args) -> dict[str, Any]:
    """Return the entry of a ``proxy.json`` that the flags describe. Raises :class:`UsageError`."""
    entry: dict[str, Any] = {"name": args.text("service")}
    if args.given("register-id"):
        entry["id"] = f"{entry['name']}-{args.text('register-id')}"
    if args.given("service-addr"):
        entry["app_address"], entry["port"] = _address("service-addr", args.text("service-addr"))
    if args.given("listen"):
        host, entry["public_port"] = _address("listen", args.text("listen"))
        if parse_address(args.text("listen"))[0]:
            entry["public_address"] = host
    entry["upstreams"] = [_upstream(text) for text in args.texts("upstream")]
    return entry


def _address(flag: str, text: str) -> tuple[str, int]:
    try:
        host, number = parse_address(text)
    except ValueError:
        raise UsageError(f"lictor connect proxy: -{flag} must be HOST:PORT, not {text!r}") from None
    return LOOPBACK if host in ("", "localhost") else host, number


def _upstream(text: str) -> dict[str, Any]:
    """Parse ``SERVICE:PORT`` or ``SERVICE:ADDRESS:PORT``: where the upstream listens on this host."""
    name, _, port_text = text.partition(":")
    if not name or not port_text:
        raise UsageError(f"lictor connect proxy: -upstream must be SERVICE:PORT, not {text!r}")
    host, number = _address("upstream", port_text if ":" in port_text else f":{port_text}")
    return {"name": name, "bind_address": host, "bind_port": number}


def _instance_of(proxy_id: str) -> str:
    """Return the instance that a sidecar's ID names; empty without an ID."""
    if proxy_id and not proxy_id.endswith(SIDECAR_SUFFIX):
        raise UsageError(f"lictor connect proxy: -proxy-id must end in {SIDECAR_SUFFIX}; register a sidecar_service")
    return proxy_id.removesuffix(SIDECAR_SUFFIX)


def proxy(connect: Callable[[Args], int], args: Args) -> int:
    """Run the sidecar of a service. If the service is not registered, register it while the sidecar runs."""
    proxy_flags = ("service", "service-addr", "listen", "upstream", "register-id")
    shared = {flag.name: args.value(flag.name) for flag in API_FLAGS if args.given(flag.name)}
    apply_log_format(args)
    if args.given("pprof-addr"):
        note("Warning: -pprof-addr has no effect")
    if args.text("log-level").lower() in ("debug", "trace"):
        shared["verbose"] = True
    if instance := args.text("sidecar-for") or _instance_of(args.text("proxy-id")):
        if conflicting := [flag for flag in proxy_flags if args.given(flag)]:
            raise UsageError(
                f"lictor connect proxy: -{conflicting[0]} cannot be used with -sidecar-for, which reads it from the "
                "registration"
            )
        return connect(Args({**shared, "sidecar-for": [instance]}, [], []))
    if not args.given("service"):
        raise UsageError("lictor connect proxy: give -service NAME or -sidecar-for ID")
    api = Api.of(args)
    entry = entry_from_flags(args)
    instance = entry.get("id", entry["name"])
    registration = fetch_registration(RetryingApi.around(api, args.seconds("wait", math.inf)), instance)
    if registration is not None:
        entry.setdefault("port", registration["Port"])
        if registration["Address"] and not (entry["port"] or args.given("listen")):
            entry["public_address"] = LOOPBACK  # it only makes calls, perhaps from another host than the instance's
    with tempfile.NamedTemporaryFile("w", prefix="lictor-proxy-", suffix=".json", dir=temporary_directory()) as file:
        file.write(json.dumps({"services": [entry]}))
        file.flush()
        try:
            return connect(Args({**shared, "proxy": file.name, "register": True}, [], []))
        finally:
            if registration is None:
                with suppress(UserFacingError):
                    api.agent.deregister_service(instance)
