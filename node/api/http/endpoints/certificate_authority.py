"""``/v1/connect/ca``: the mesh's roots, and the CA's configuration."""

from typing import Any

import msgspec
from aiohttp import web

from node.api.http.reads.reading import query_response, read
from node.api.http.requests.body import IndexedBody
from node.api.http.requests.context import OPEN, OPERATOR_READ, OPERATOR_WRITE, Context, Routes
from node.api.http.requests.errors import BadRequest, NotFound
from node.api.http.responses.connect import CAConfigRow, RootRow, Roots
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import body_as, request_id, write
from node.backend.protocol import ca_rpcs
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import RotateRoot
from node.config.settings import LEAF_TTL_S_MAX, LEAF_TTL_S_MIN
from node.config.vault_settings import BUILT_IN, VAULT, fold, parse_vault
from node.observability.diagnosis.old_roots import read_rotation, waits_for
from raftstate.model.rows.certificates import CAConfig, CARoot, CARoots
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.neutral import is_neutral
from raftstate.model.values.times import expiry_date
from raftstate.model.wire import Wire, from_fields_of
from raftstate.state import commands

routes = Routes("connect", read=OPERATOR_READ, write=OPERATOR_WRITE)
_BUILT_IN_KEYS = ("RootCertTTL", "PrivateKeyType", "PrivateKeyBits")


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
    current = {fold(name): _comparable(value) for name, value in stored.config.items()}
    changed = [
        name
        for name, value in others.items()
        if _comparable(value) != current.get(fold(name)) and not is_neutral(value)
    ]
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


def _comparable(value: Any) -> Any:
    """Return a setting in a form that all its spellings share, such as ``8760h`` and ``8760h0m0s``."""
    if not isinstance(value, str):
        return value
    if value.isascii() and value.isdigit():
        return int(value[:20])
    try:
        return round(parse_duration_s(value) * 1e9)  # Go's clients send a duration as nanoseconds too
    except ValueError:
        return value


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


class ReplaceLeakedBody(Wire, frozen=True):
    """``PUT /v1/connect/ca/replace-leaked``. ``Force`` retires the roots even if a proxy has no new certificate."""

    force: bool = False


@routes.add("PUT", "/v1/connect/ca/replace-leaked", body=ReplaceLeakedBody, response=CARoot)
async def replace_leaked(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Rotate the root certificate, and start to end the trust in all older ones (Lictor extension)."""
    body = await body_as(ctx, request, ReplaceLeakedBody)
    rpc = ca_rpcs.ReplaceLeakedRoot(request_id(request) or "", body.force)
    return json_response(await call_operator(ctx.backend, rpc))


class OldRoots(Wire, frozen=True):
    """``GET /v1/connect/ca/rotation``."""

    step: str
    """After a leak, ``renewing`` until the old roots are retired, and then ``dropping``. Otherwise empty."""
    trusted_until: dict[str, str]
    """Without a leak, by root ID: the earliest time at which it is retired."""
    waits_for: list[str]
    """What delays that, for people."""


@routes.add("GET", "/v1/connect/ca/rotation", response=OldRoots)
async def rotation(ctx: Context, request: web.Request) -> web.StreamResponse:
    """When the trust in the old roots ends (Lictor extension)."""
    found = await read_rotation(ctx.backend)
    return json_response(OldRoots(found.step, found.trusted_until, waits_for(found, ctx.may_read)))


@routes.add("GET", "/v1/connect/ca/clients", access=OPERATOR_WRITE, response=ca_rpcs.RootClients)
async def clients(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The services whose connections or clients are affected when a root is retired early (Lictor extension)."""
    return json_response(await call_operator(ctx.backend, ca_rpcs.ListRootClients()))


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
