"""The cluster's key ring, the recovery key, and ``lictor secure`` (Lictor extensions)."""

from aiohttp import web

from node.api.http.requests.context import ACL_READ, ACL_WRITE, OPERATOR_READ, OPERATOR_WRITE, Context, Routes
from node.api.http.responses.respond import empty, json_response
from node.api.http.writes.writing import body_as, request_id
from node.backend.protocol import key_rpcs as rpcs
from node.backend.protocol.declarations import call_operator
from raftstate.model.wire import Wire

routes = Routes("cluster keys", read=OPERATOR_READ, write=OPERATOR_WRITE)


class ImportBody(Wire, frozen=True):
    """``PUT /v1/operator/keys/import``: the content of a ``cluster.key`` file, in base64."""

    keys: bytes


class RecoveryBody(Wire, frozen=True):
    """``PUT /v1/operator/keys/recovery``: an X25519 public key, in base64."""

    public_key: bytes
    replace: bool = False


@routes.add("GET", "/v1/operator/keys", response=rpcs.KeyRingStatus)
async def list_keys(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The IDs of the cluster keys, and the progress of `lictor secure`."""
    return json_response(await call_operator(ctx.backend, rpcs.GetKeyRing()))


@routes.add("PUT", "/v1/operator/keys/rotate", response=str)
async def rotate(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Activate a new cluster key, and return its ID. The leader then seals all secrets again."""
    return json_response(await call_operator(ctx.backend, rpcs.RotateKey(request_id(request) or "")))


@routes.add("PUT", "/v1/operator/keys/retire", response=list[str])
async def retire(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Delete the inactive cluster keys, and return their IDs."""
    return json_response(await call_operator(ctx.backend, rpcs.RetireKeys()))


@routes.add("PUT", "/v1/operator/keys/import", body=ImportBody)
async def import_keys(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Add cluster keys that only decrypt."""
    await call_operator(ctx.backend, rpcs.ImportKeys((await body_as(ctx, request, ImportBody)).keys))
    return empty()


@routes.add("PUT", "/v1/operator/keys/recovery", body=RecoveryBody, access=ACL_WRITE)
async def set_recovery_key(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Set the public key to which backups and the cluster keys are encrypted."""
    body = await body_as(ctx, request, RecoveryBody)
    await call_operator(ctx.backend, rpcs.SetRecoveryKey(body.public_key, body.replace))
    return empty()


@routes.add("PUT", "/v1/operator/keys/secure")
async def secure(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Start replacing every key that derives from `encrypt`."""
    await call_operator(ctx.backend, rpcs.Secure())
    return empty()


@routes.add("GET", "/v1/operator/keys/exposed", response=dict[str, list[str]], access=ACL_READ)
async def exposed(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The secrets that snapshots from before `lictor secure` may hold, by kind."""
    return json_response(await call_operator(ctx.backend, rpcs.ListExposedSecrets()))
