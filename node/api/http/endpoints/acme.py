"""Certificates that the servers order through ACME (Lictor extension)."""

from aiohttp import web

from node.api.http.requests.context import OPERATOR_READ, OPERATOR_WRITE, Context, Routes
from node.api.http.responses.respond import json_response
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import AcmeRenewal, RenewAcmeCertificate

routes = Routes("gateways", read=OPERATOR_READ, write=OPERATOR_WRITE)


@routes.add("PUT", "/v1/operator/acme/renew/{name:.*}", response=AcmeRenewal)
async def renew(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Order the certificate of an ``acme-certificate`` entry now. Does not wait for the CA."""
    return json_response(await call_operator(ctx.backend, RenewAcmeCertificate(request.match_info["name"])))
