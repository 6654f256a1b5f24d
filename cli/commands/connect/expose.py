"""``lictor connect expose``: exposes a service through an ingress gateway listener."""

from typing import Any

from cli.api.client import API_FLAGS, Api
from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag, port
from cli.terminal.output import echo
from raftstate.model.rows.catalog import KIND_INGRESS_GATEWAY
lazy from node.api.client.results import IntentionRow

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
    entry = api.config.entry(KIND_INGRESS_GATEWAY, gateway).find() or {"Kind": KIND_INGRESS_GATEWAY, "Name": gateway}
    listeners: list[dict[str, Any]] = entry.setdefault("Listeners", [])
    listener = next((item for item in listeners if item["Port"] == number), None)
    if listener is None:
        listener = {"Port": number, "Protocol": protocol, "Services": []}
        listeners.append(listener)
    elif (listener.get("Protocol") or "tcp").lower() != protocol:
        raise CliError(f"the listener on port {number} uses {listener.get('Protocol') or 'tcp'}, not {protocol}")
    service_entry = {"Name": service, "Hosts": args.texts("host")}
    listener["Services"] = [*(item for item in listener["Services"] if item["Name"] != service), service_entry]
    if not api.config.put(entry, {"cas": str(entry.get("ModifyIndex", 0))}):
        raise CliError(f"{KIND_INGRESS_GATEWAY} {gateway} was changed concurrently: try again")
    echo(f'Successfully updated config entry for ingress service "{gateway}"')
    existing = api.intentions.exact(gateway, service).find()
    if existing is not None and existing.get("Action") != "deny":  # it allows, or has permissions
        echo(f'Intention already exists for "{gateway}" -> "{service}"')
        return
    rows = api.intentions.matching("destination", service).fetch()[service]
    rows = [row for row in rows if row["DestinationName"] in (service, "*")]  # other spellings allow nothing
    matching = next((row for row in rows if _applies(row, gateway)), None)
    # A new intention would override the permissions, ports or JWT requirement of a wildcard intention.
    if matching is not None and (
        matching.get("Permissions")
        or matching.get("Ports")
        or (matching.get("JWT") and matching["Action"] == "allow")
    ):
        echo(f'Intention already exists for "{matching["SourceName"]}" -> "{matching["DestinationName"]}"')
        return
    api.intentions.put_exact(gateway, service, {"Action": "allow"})
    echo(f'Successfully set up intention for "{gateway}" -> "{service}"')


def _applies(intention: IntentionRow, source: str) -> bool:
    """Whether an intention covers all calls from a source to its destination."""
    is_specific = any(map(intention.get, ("SourceService", "SourcePeer", "DestinationService")))
    return not is_specific and intention["SourceName"] in (source, "*")
