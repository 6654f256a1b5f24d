"""``lictor connect expose``: exposes a service through an ingress gateway listener."""

from __future__ import annotations

from typing import Any

from cli.api.client import API_FLAGS, Api
from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag, port
from cli.terminal.output import echo
from node.api.client.client import quote
from raftstate.model.rows.catalog import KIND_INGRESS_GATEWAY

commands = Commands()


@commands.add(
    "connect expose",
    Flag("service", "the service to expose", "NAME", required=True),
    Flag("ingress-gateway", "the gateway whose ingress-gateway entry is updated", "NAME", required=True),
    Flag("port", "the gateway's port", "PORT", required=True, parse=port),
    Flag("protocol", "listener protocol: tcp (default), http, http2 or grpc", "NAME"),
    Flag("host", "hostname of the service, for HTTP (default: NAME.ingress.*)", "HOST", many=True),
    *API_FLAGS,
    example="-service web -ingress-gateway edge -port 8080 -protocol http -host shop.example",
)
def expose(args: Args) -> None:
    """Route a gateway port to a service, and allow the gateway to call it."""
    api = Api.of(args)
    service = args.text("service")
    gateway = args.text("ingress-gateway")
    number = args.number("port")
    protocol = (args.text("protocol") or "tcp").lower()
    response = api.get(f"/v1/config/{KIND_INGRESS_GATEWAY}/{quote(gateway)}", allow_404=True)
    entry: dict[str, Any] = (
        {"Kind": KIND_INGRESS_GATEWAY, "Name": gateway} if response.status == 404 else response.json()
    )
    listeners: list[dict[str, Any]] = entry.setdefault("Listeners", [])
    listener = next((item for item in listeners if item["Port"] == number), None)
    if listener is None:
        listener = {"Port": number, "Protocol": protocol, "Services": []}
        listeners.append(listener)
    elif (listener.get("Protocol") or "tcp").lower() != protocol:
        raise CliError(f"the listener on port {number} uses {listener.get('Protocol') or 'tcp'}, not {protocol}")
    service_entry = {"Name": service, "Hosts": args.texts("host")}
    listener["Services"] = [*(item for item in listener["Services"] if item["Name"] != service), service_entry]
    if not api.put("/v1/config", entry, {"cas": str(entry.get("ModifyIndex", 0))}).json():
        raise CliError(f"{KIND_INGRESS_GATEWAY} {gateway} was changed concurrently: try again")
    echo(f'Successfully updated config entry for ingress service "{gateway}"')
    pair = {"source": gateway, "destination": service}
    existing = api.get("/v1/connect/intentions/exact", pair, allow_404=True)
    if existing.status != 404 and existing.json().get("Action") != "deny":  # it allows, or has permissions
        echo(f'Intention already exists for "{gateway}" -> "{service}"')
        return
    rows = api.get("/v1/connect/intentions/match", {"by": "destination", "name": service}).json()[service]
    matching: dict[str, Any] = next((row for row in rows if _applies(row, gateway)), {})
    # A new intention would override the permissions, ports or JWT requirement of a wildcard intention.
    if (
        matching.get("Permissions")
        or matching.get("Ports")
        or (matching.get("JWT") and matching["Action"] == "allow")
    ):
        echo(f'Intention already exists for "{matching["SourceName"]}" -> "{matching["DestinationName"]}"')
        return
    api.put("/v1/connect/intentions/exact", {"Action": "allow"}, pair)
    echo(f'Successfully set up intention for "{gateway}" -> "{service}"')


def _applies(intention: dict[str, Any], source: str) -> bool:
    """Whether an intention covers all calls from a source to its destination."""
    is_specific = any(map(intention.get, ("SourceService", "SourcePeer", "DestinationService")))
    return not is_specific and intention["SourceName"] in (source, "*")
