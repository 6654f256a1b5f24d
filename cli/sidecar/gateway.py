"""``lictor gateway``: the way in from outside of the mesh, or out of it, as the entry of the gateway's name says."""

from __future__ import annotations

import os
from typing import Any, NamedTuple

from cli.client import API_FLAGS, Api, quote
from cli.errors import CliError, UsageError
from cli.flags import Args, Commands, Flag, port
from cli.output import note, say
from cli.sidecar.registered import kept, registered, sidecar_of
from cli.sidecar.serving import SERVING_FLAGS, serving_options
from cli.sidecar.sign_of_life import register_check
from cli.sidecar.startup import PatientApi, briefly, is_temporary, note_cached, startup_of
from proxy.logs.serving_output import serving_output
from raftstate.model.address import is_ip
from raftstate.model.catalog import (
    ALL_GATEWAYS,
    GATEWAYS,
    KIND_API_GATEWAY,
    KIND_INGRESS_GATEWAY,
    KIND_TERMINATING_GATEWAY,
)

commands = Commands()


@commands.add(
    "gateway",
    Flag("name", "the gateway's name, if it is not the first word", "NAME"),
    Flag("kind", "api, ingress or terminating (default: by the entry of its name)", "KIND"),
    Flag("id", "this instance's id (default: the name)", "ID"),
    Flag("address", "where clients reach it (default: the agent's address)", "ADDRESS"),
    Flag("port", "the port that the catalog shows, and at which callers reach a terminating one", "PORT", parse=port),
    Flag("bind-address", "the IP address on which it listens (default: all)", "IP"),
    *SERVING_FLAGS,
    *API_FLAGS,
    words="[NAME]",
    example="edge",
)
@serving_output()
def gateway(args: Args) -> int:
    """Run a gateway: it takes calls from outside of the mesh, or leads calls out, as the entry of its name says."""
    name = args.words[0] if args.words else args.text("name")
    if not name:
        raise UsageError("lictor gateway: name the gateway, as its entry is named")
    given = args.text("kind")
    if given and given not in _KINDS:
        raise UsageError(f"lictor gateway: -kind {given}: it is {', '.join(_KINDS)}")
    address = Address(args.text("address"), args.number("port"), args.text("bind-address"))
    return run_gateway(args, name, args.text("id") or name, address, kind=_KINDS.get(given, ""))


def _kind_of(api: Api, name: str, last: str) -> str:
    """Return the kind of a gateway by the entry of its name; without any it is an API gateway. ``last``: the kind
    that it last ran as, used while no server is reachable."""
    asked = briefly(api) if last else api
    try:
        for kind in _KINDS.values():
            if asked.get(f"/v1/config/{kind}/{quote(name)}", allow_404=True).status != 404:
                return kind
    except CliError as error:
        if not (last and is_temporary(error)):
            raise
        note_cached(f"the kind {last}")
        return last
    return KIND_API_GATEWAY


class Address(NamedTuple):
    """Where a gateway is reached, as the catalog shows it, and where it listens; empty: on all addresses."""

    host: str
    port: int
    bind_host: str


def run_gateway(
    args: Args,
    name: str,
    instance: str,
    address: Address,
    deregister_after: str = "",
    kind: str = "",
    *,
    registers: bool = True,
) -> int:
    """Register a gateway's instance, and serve. ``kind``: empty for that of its entry; ``registers``: else the
    instance is registered already, and stays so at the end."""
    from cli.sidecar.plan import SidecarPlan
    from cli.sidecar.ports import PortChoice, ports_of
    from cli.sidecar.public_address import PublicAddress, public_address
    from cli.sidecar.run import run_sidecar

    api = PatientApi.waiting(Api.of(args), args)
    serving = serving_options(args, "lictor gateway")
    there = registered(api, instance)
    if there is not None and there.get("Kind") not in ALL_GATEWAYS:
        raise CliError(f"{instance} is registered as a service of its own: give the gateway another -id")
    if not registers and there is not None:
        name = str(there["Service"])
    startup = startup_of(api, name, instance)
    kind = kind or _kind_of(api, name, startup.gateway_kind or (there or {}).get("Kind", ""))
    if registers:
        definition: dict[str, Any] = {"Name": name, "ID": instance, "Kind": kind}
        given = {key: value for key, value in (("Address", address.host), ("Port", address.port)) if value}
        before = {key: there[key] for key in ("Address", "Port") if there is not None and there.get(key)}
        api.put("/v1/agent/service/register", {**kept(there or {}), **before, **definition, **given})
        say(f"Registered gateway: {name} ({instance})")
    elif there is None:
        raise CliError(f"the agent has no gateway {instance}: register it first, or add -register")
    register_check(api, instance, deregister_after)
    config = {"bind_address": address.bind_host} if address.bind_host else {}
    public = PublicAddress()
    if kind == KIND_TERMINATING_GATEWAY:  # the sidecars of callers come to it
        row = api.get(f"/v1/agent/service/{quote(instance)}")
        host, number = str(row.json().get("Address") or ""), int(row.json().get("Port") or 0)
        public = public_address(config, host, number, row.headers.get("X-Lictor-Node-Address", ""))
    plan = SidecarPlan(
        service=name,
        service_id=instance,
        app_port=0,
        config=config,
        public=public,
        ports=PortChoice(
            startup.reserved_ports,
            ports_of(sidecar_of(api, instance)),
            ephemeral_public=kind in GATEWAYS,
        ),
        serving=serving,
        workers=args.number("workers", 1),
        drain_s=args.seconds("drain", 5.0),
        wait_s=api.patience_s,
        deregister_app=registers,
        gateway=kind,
        signs_of_life=True,
    )
    return run_sidecar(plan, Api.of(args), verbose=args.on("verbose"))


_KINDS = {"api": KIND_API_GATEWAY, "ingress": KIND_INGRESS_GATEWAY, "terminating": KIND_TERMINATING_GATEWAY}

_FOR_SIDECARS = ("sidecar-for", "upstreams", "protocol", "public-addr", "public-port")
_ENVOYS = (
    "envoy-binary", "admin-bind", "admin-access-log-path", "grpc-addr", "grpc-ca-file", "grpc-ca-path",
    "prometheus-scrape-path", "prometheus-backend-port", "prometheus-ca-file", "prometheus-ca-path",
    "prometheus-cert-file", "prometheus-key-file",
)  # fmt: skip
"""What Envoy alone has."""


def gateway_as_consul(args: Args, kind: str | None = None) -> int:
    """Run a gateway as ``consul connect envoy -gateway`` is typed. Envoy's own flags have no use here. ``kind``: that
    of a registered one."""
    given = args.text("gateway")
    kind = kind or _KINDS.get(given)
    if kind is None:
        absent = "there are no mesh gateways, which lead to other datacenters"
        reason = absent if given == "mesh" else "it is api, ingress or terminating"
        raise UsageError(f"lictor connect envoy: -gateway {given}: {reason}")
    if args.on("bootstrap"):
        raise UsageError("lictor connect envoy: a gateway is no Envoy and has no bootstrap: leave out -bootstrap")
    if other := next((name for name in _FOR_SIDECARS if args.given(name)), ""):
        raise UsageError(f"lictor connect envoy: -{other} is for sidecars: a gateway stands for no service")
    unused = [f"-{name}" for name in _ENVOYS if args.given(name)]
    if unused or args.rest:
        note(f"The gateway is Lictor's own, without Envoy: {', '.join((*unused, *args.rest))} has no use")
    name, proxy_id = args.text("service") or kind, args.text("proxy-id") or os.environ.get("CONNECT_PROXY_ID", "")
    host, _, number = args.text("address").rpartition(":")
    if not args.on("register") and not proxy_id:
        raise UsageError(
            f"lictor connect envoy: -gateway {given} needs -register, or -proxy-id of a registered gateway"
        )
    bound = [text.partition("=")[2].rpartition(":")[0].strip("[]") for text in args.many("bind-address")]
    if len(set(bound)) > 1 or not all(map(is_ip, bound)):
        raise UsageError("lictor connect envoy: -bind-address must be NAME=IP:PORT, with one IP for all listeners")
    address = Address(host.strip("[]"), int(number or 0), next(iter(bound), ""))
    after = args.text("deregister-after-critical")
    return run_gateway(args, name, proxy_id or name, address, after, kind, registers=args.on("register"))
