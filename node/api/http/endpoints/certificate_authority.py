"""``/v1/connect/ca``, and the Lictor extension ``/v1/connect/revocations``."""

from __future__ import annotations

import json
from typing import Any

import msgspec
from aiohttp import web

from node.agent.proxy_config.leaf import SERIALS_MAX
from node.api.http.reads.reading import ReadResult, query_response, read
from node.api.http.requests.body import IndexedBody
from node.api.http.requests.context import OPEN, OPERATOR_READ, OPERATOR_WRITE, Context, Routes
from node.api.http.requests.errors import BadRequest, HttpError, NotFound
from node.api.http.responses.connect import CAConfigRow, RootRow, Roots
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import body_as, request_id, write
from node.backend.protocol import ca_rpcs
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import RotateRoot
from node.backend.protocol.reports import AgentProbeReply, AgentProbeRequest, Probe
from node.config.input.consul_json import is_neutral
from node.config.settings import LEAF_TTL_S_MAX, LEAF_TTL_S_MIN
from node.config.vault_settings import BUILT_IN, VAULT, fold, parse_vault
from node.errors import NodeError
from raftstate.model.rows.catalog import CatalogService
from raftstate.model.rows.certificates import CAConfig, CARoot, CARoots, Revocation
from raftstate.model.rows.hosts import ANY_SUFFIX, serial_pattern
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.times import expiry_date
from raftstate.model.wire import Wire, from_fields_of, to_msgpack
from raftstate.state import commands

routes = Routes("connect", read=OPERATOR_READ, write=OPERATOR_WRITE)
MATCHED_HEADER = "X-Lictor-Matched"
MATCHED_NODES_MAX = 10
UNREGISTERED_HEADER = "X-Lictor-Unregistered"
"""Set when a revoked name is not in the catalog, which suggests a typo."""
_BUILT_IN_KEYS = ("RootCertTTL", "PrivateKeyType", "PrivateKeyBits")
ON_NODE = "node-instance"
"""A kind of its own, so that an older agent rejects it instead of revoking the ID on every node."""
REVOCATION_KINDS = ("instance", "service", "serial", ON_NODE)


def _roots_response(roots: CARoots) -> Roots:
    """Return the trust bundle as Consul shows it."""
    rows = [
        from_fields_of(
            RootRow,
            root,
            external_trust_domain=roots.trust_domain.partition(".")[0],
            intermediate_certs=root.intermediate_certs or None,
        )
        for root in roots.roots
    ]
    return from_fields_of(Roots, roots, roots=rows)


@routes.add("GET", "/v1/connect/ca/roots", access=OPEN, response=Roots, text="application/pem-certificate-chain")
async def roots(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The trust bundle. With ``?pem``, only the certificates."""
    result = await read(ctx, request, "connect.roots", rows=False)
    roots = result.decode(CARoots)
    if request.query.get("pem", "") in ("1", "true"):
        text = "".join(
            root.root_cert if root.root_cert.endswith("\n") else root.root_cert + "\n" for root in roots.roots
        )
        return web.Response(text=text, headers=result.headers, content_type="application/pem-certificate-chain")
    return query_response(result, _roots_response(roots))


@routes.add("GET", "/v1/connect/ca/configuration", response=CAConfigRow)
async def configuration(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The certificate authority's configuration."""
    result = await read(ctx, request, "connect.ca_config", rows=False)
    config = result.optional(CAConfig)
    if config is None:
        raise NotFound("the certificate authority has not been set up yet: retry once a leader is elected")
    return query_response(result, from_fields_of(CAConfigRow, config, state=config.state or None))


class ConfigurationBody(IndexedBody, frozen=True):
    """``PUT /v1/connect/ca/configuration``."""

    provider: str = ""
    """Empty keeps the current one."""
    config: dict[str, Any] = {}
    state: dict[str, str] = {}
    force_without_cross_signing: bool = False


@routes.add("PUT", "/v1/connect/ca/configuration", body=ConfigurationBody, response=bool)
async def set_configuration(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Set the certificate authority's configuration."""
    body = await body_as(ctx, request, ConfigurationBody)
    if body.provider not in ("", BUILT_IN, VAULT):
        raise BadRequest(
            f"CA provider {body.provider!r} is not supported; use 'consul' or 'vault', or `lictor ca csr` for any CA"
        )
    if body.force_without_cross_signing:
        raise BadRequest("ForceWithoutCrossSigning: a new root is always cross-signed")
    stored = await _stored_config(ctx)
    if body.state and body.state != stored.state:
        raise BadRequest("State is managed by the CA and cannot be set")
    leaf_ttl = {}
    others = {}
    for name, value in body.config.items():
        if fold(name) == "leafcertttl":
            _require_ttl(value)
            leaf_ttl["LeafCertTTL"] = value
        else:
            others[name] = value
    # Clients read the configuration, change one field, and send all of it back.
    changed = [name for name, value in others.items() if value != stored.config.get(name) and not is_neutral(value)]
    if body.provider == VAULT:
        settings = {name: value for name, value in others.items() if name in changed or name not in _BUILT_IN_KEYS}
        status = await call_operator(ctx.backend, ca_rpcs.SetVault(msgspec.to_builtins(parse_vault(settings))))
        _report_warnings(status)
        if expires := status["TokenExpires"]:
            warn(
                f"Vault's token cannot be renewed beyond {expiry_date(expires)}: replace it before then, or use a "
                "periodic token or AuthMethod"
            )
        stored = await _stored_config(ctx)
    elif changed:
        raise BadRequest(f"Config.{changed[0][:80]}: only LeafCertTTL can be set, unless Provider is 'vault'")
    config = {key: value for key, value in stored.config.items() if key != "LeafCertTTL"} | leaf_ttl
    await write(ctx, request, commands.SetCAConfig(config=config, state=stored.state))
    if (body.provider, stored.provider) == (BUILT_IN, VAULT):
        await call_operator(ctx.backend, ca_rpcs.RemoveExternalCa())
    return json_response(True)


def _report_warnings(status: ca_rpcs.ExternalCaStatus) -> None:
    for warning in status.get("Warnings", ()):
        warn(warning)


async def _stored_config(ctx: Context) -> CAConfig:
    existing = (await ctx.backend.query("connect.ca_config", {})).raw
    return msgspec.convert(existing, CAConfig, from_attributes=False) if existing is not None else CAConfig()


def _require_ttl(text: Any) -> None:
    try:
        ttl_s = parse_duration_s(text) if isinstance(text, str) else -1.0
    except ValueError as error:
        raise BadRequest(f"LeafCertTTL: {error}") from None
    if not LEAF_TTL_S_MIN <= ttl_s <= LEAF_TTL_S_MAX:
        raise BadRequest(f'LeafCertTTL must be a duration from "1m" to "8760h", not {text!r}')


@routes.add("PUT", "/v1/connect/ca/rotate", response=CARoot)
async def rotate(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Rotate the root certificate. The new root is cross-signed by the old one (Lictor extension)."""
    return json_response(await call_operator(ctx.backend, RotateRoot(request_id(request) or "")))


@routes.add("GET", "/v1/connect/ca/external", response=ca_rpcs.ExternalCaStatus)
async def external(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The external CA that signs the root (Lictor extension)."""
    return json_response(await call_operator(ctx.backend, ca_rpcs.GetExternalCa()))


class CsrBody(Wire, frozen=True):
    """``PUT /v1/connect/ca/external/csr``. ``Next`` asks for a new root, which its installation activates."""

    next: bool = False


@routes.add("PUT", "/v1/connect/ca/external/csr", body=CsrBody, response=str)
async def csr(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A request in PEM for an external CA to sign the root (Lictor extension)."""
    body = await body_as(ctx, request, CsrBody)
    return json_response(await call_operator(ctx.backend, ca_rpcs.CreateCaCsr(body.next)))


class ChainBody(Wire, frozen=True):
    """``PUT /v1/connect/ca/external``: the signed certificate and its issuers, in PEM or Base64."""

    chain: str = ""


@routes.add("PUT", "/v1/connect/ca/external", body=ChainBody, response=ca_rpcs.ExternalCaStatus)
async def install(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Install an external CA's certificate for the root (Lictor extension)."""
    body = await body_as(ctx, request, ChainBody)
    status = await call_operator(ctx.backend, ca_rpcs.InstallCaChain(body.chain))
    _report_warnings(status)
    return json_response(status)


@routes.add("DELETE", "/v1/connect/ca/external", response=bool)
async def uninstall(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Stop using an external CA (Lictor extension)."""
    await call_operator(ctx.backend, ca_rpcs.RemoveExternalCa())
    return json_response(True)


def _revocations(result: ReadResult) -> list[Revocation]:
    rows = [msgspec.structs.replace(row, service="") if row.node else row for row in result.decode(list[Revocation])]
    return sorted(rows, key=lambda row: (row.kind, row.service, row.value))


@routes.add("GET", "/v1/connect/revocations", response=list[Revocation])
async def revocations(ctx: Context, request: web.Request) -> web.StreamResponse:
    """List the revoked identities (Lictor extension)."""
    result = await read(ctx, request, "connect.revocations")
    return query_response(result, _revocations(result))


class RevocationBody(Wire, frozen=True):
    """``PUT /v1/connect/revocations``."""

    kind: str = ""
    value: str = ""
    service: str = ""
    reason: str = ""
    node: str = ""


@routes.add("PUT", "/v1/connect/revocations", body=RevocationBody, response=bool)
async def revoke(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Revoke the identity of an instance or a service, or one certificate by serial number."""
    body = await body_as(ctx, request, RevocationBody)
    if body.kind not in REVOCATION_KINDS or not body.value:
        raise BadRequest(f"Kind must be one of {', '.join(REVOCATION_KINDS)} and Value must be set")
    _check_node(body.kind, body.node, body.service)
    if body.kind == ON_NODE:
        await _revoke_on_node(ctx, request, body)
        return json_response(True)
    command = commands.Revoke(body.kind, _value(body.kind, body.value), body.service, body.reason)
    result = await write(ctx, request, command)
    registered = body.kind == "serial" or await _is_registered(ctx, body)
    headers = {} if registered else {UNREGISTERED_HEADER: "true"}
    if body.kind == "instance" and (nodes := await _nodes_of_instance(ctx, body)):
        headers[MATCHED_HEADER] = json.dumps({"Count": len(nodes), "Nodes": nodes[:MATCHED_NODES_MAX]})
    return json_response(result, headers=headers)


def _check_node(kind: str, node: str, service: str) -> None:
    if (kind == ON_NODE) != bool(node) or (node and service):
        raise BadRequest(f"Kind {ON_NODE} needs a Node and takes no Service; the other kinds take no Node")


async def _revoke_on_node(ctx: Context, request: web.Request, body: RevocationBody) -> None:
    """Revoke the certificates that a node's agent has obtained for an instance. Proxies cannot tell nodes apart."""
    serials = await _serials_of(ctx, body)
    if not serials:
        raise HttpError(
            409,
            f"node {body.node!r} reported no certificate for instance {body.value!r}: check both names, and that "
            "its agent is running and upgraded. To cut off the whole host, run lictor expel NODE",
        )
    await write(ctx, request, commands.RevokeOnNode(body.node, body.value, serials, body.reason))
    if renewed := tuple(serial for serial in await _serials_of(ctx, body) if serial not in serials):
        await write(ctx, request, commands.RevokeOnNode(body.node, body.value, renewed, body.reason), step="renewed")


async def _serials_of(ctx: Context, body: RevocationBody) -> tuple[str, ...]:
    probe = Probe(to_msgpack(AgentProbeRequest(body.node, "", "", (), serials_of=body.value)))
    reply = msgspec.convert(await call_operator(ctx.backend, probe), AgentProbeReply)
    return tuple(_serial_number(result.text) for result in reply.results[: 2 * SERIALS_MAX])


async def _nodes_of_instance(ctx: Context, body: RevocationBody) -> list[str]:
    """Return the readable nodes that have an instance with the revoked ID; none if that cannot be determined."""
    try:
        result = await ctx.backend.query("catalog.services_by_id", {"id": body.value})
    except (NodeError, TimeoutError):  # servers up to 0.6.0 lack the query
        return []
    return [row.node for row in result.decode(list[CatalogService]) if body.service in ("", row.service_name)]


async def _is_registered(ctx: Context, body: RevocationBody) -> bool:
    """Whether the service or instance is in the catalog; True if that cannot be determined."""

    async def resolved(reference: str) -> dict[str, Any]:
        found: dict[str, Any] = (await ctx.backend.query("intentions.resolve", {"reference": reference})).value
        return found

    try:
        found = await resolved(f"{body.service}:{body.value}" if body.service else body.value)
        if body.kind == "instance" and not found.get("Instance") and "Error" not in found:
            found = await resolved(f"{body.value}:{body.value}")  # an instance may be named like its service
    except (NodeError, TimeoutError):
        return True  # the revocation succeeded regardless
    return "Error" in found or (found["Exists"] and bool(found["Instance"]) == (body.kind == "instance"))


@routes.add("DELETE", "/v1/connect/revocations", response=bool)
async def restore(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Remove a revocation: ``?kind=&value=&service=&node=``."""
    kind = request.query.get("kind", "")
    value = request.query.get("value", "")
    if kind not in REVOCATION_KINDS or not value:
        raise BadRequest(f"?kind= must be one of {', '.join(REVOCATION_KINDS)} and ?value= must be set")
    node = request.query.get("node", "")
    service = request.query.get("service", "")
    _check_node(kind, node, service)
    if kind == ON_NODE:
        rows = (await ctx.backend.query("connect.revocations", {})).decode(list[Revocation])
        matches = [row for row in rows if row.is_for(node, value)]
        for row in matches:
            await write(ctx, request, commands.Unrevoke(row.kind, row.value, row.service), step=row.value)
        was_revoked = bool(matches)
    else:
        was_revoked = await write(ctx, request, commands.Unrevoke(kind, _value(kind, value), service))
    if not was_revoked:
        raise NotFound(f"{kind} {value} is not revoked")
    return json_response(True)


def _value(kind: str, value: str) -> str:
    """Normalize a serial number to lowercase hex bytes separated by colons."""
    if kind != "serial":
        return value
    if (pattern := value.lower()) == serial_pattern(pattern):  # as `lictor expel` writes it
        return f"{_value(kind, pattern.removesuffix(ANY_SUFFIX))}:{ANY_SUFFIX}"
    return _serial_number(value)


def _serial_number(value: str) -> str:
    digits = value.replace(":", "").lower()
    if not digits or any(digit not in "0123456789abcdef" for digit in digits) or len(digits) > 64:
        raise BadRequest(f"serial number {value[:80]!r} is not hexadecimal")
    return bytes.fromhex(digits if len(digits) % 2 == 0 else "0" + digits).hex(":")
