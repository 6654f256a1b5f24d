"""Converts exceptions to plain-text responses."""

import logging

import msgspec
from aiohttp import web
from multidict import CIMultiDict

from node.api.http.requests.errors import UNKNOWN_PATH, HttpError
from node.api.http.requests.redaction import without_private_keys
from node.api.http.responses.respond import empty
from node.api.http.writes.writing import REQUEST_ID_HEADER
from node.config.definitions.services_and_checks import BadDefinition
from node.errors import Busy, NodeError, NoLeader, Stopped, TimedOut, UnknownOutcome, Unreachable
from raftstate.model.reason_codes import INTERNAL, OUTCOME_HEADER, REASON_HEADER, code_for_status

log = logging.getLogger("lictor.http")

METHODS = ("GET", "PUT", "POST", "DELETE")
"""In the order of Consul's ``Allow`` header."""
NO_LEADER_TEXT = "No cluster leader"
"""Consul's clients recognize this beginning."""


def plain_text(status: int, text: str, headers: dict[str, str] | None = None, *, reason: str = "") -> web.Response:
    """Return a plain-text error response with its reason code, without any private key that the text quotes."""
    fields = CIMultiDict({**(headers or {}), REASON_HEADER: reason or code_for_status(status)})
    text = without_private_keys(text)
    return web.Response(text=text, status=status, headers=fields, content_type="text/plain", charset="utf-8")


def error_response(request: web.Request, error: Exception) -> web.Response:
    """Return the response to a request that has raised an exception."""
    match error:
        case HttpError():
            return plain_text(error.status, error.text, error.headers, reason=error.reason)
        case web.HTTPMethodNotAllowed():
            methods = (method for method in METHODS if method in error.allowed_methods)
            allowed = {"Allow": ",".join(["OPTIONS", *methods])}
            if request.method == "OPTIONS":
                return empty(allowed)
            return plain_text(405, f"method {request.method} not allowed", allowed)
        case web.HTTPException():
            return plain_text(error.status, UNKNOWN_PATH if error.status == 404 else error.text or error.reason)
        case BadDefinition():
            return plain_text(400, str(error))
        case NodeError():
            response = node_error(error)
            if request.method == "GET" and isinstance(error, Unreachable | Stopped):
                response.set_status(500)  # the only status after which Consul's clients repeat a read
            return response
    # Any other exception is a bug: the client gets a short text, the log the traceback.
    log.error("%s %s failed", request.method, without_private_keys(request.path), exc_info=error)
    if isinstance(error, msgspec.ValidationError):
        text = f"a query result has an unexpected type: {error}; please report this bug"
        return plain_text(500, text, reason=INTERNAL)
    return plain_text(500, "internal error: see the agent's log", reason=INTERNAL)


def node_error(error: NodeError) -> web.Response:
    """Return the response for a backend error."""
    status = error.http_status
    text = str(error)
    headers = {}
    if error.reason == UnknownOutcome.reason:
        text += f". A retry with the same {REQUEST_ID_HEADER} header is safe"
        status = 500
        headers = {OUTCOME_HEADER: "unknown"}
    elif isinstance(error, NoLeader):
        text = text if text.startswith(NO_LEADER_TEXT) else f"{NO_LEADER_TEXT}: {text}"
    elif isinstance(error, Busy):
        headers = {"Retry-After": "1"}
    elif isinstance(error, TimedOut):
        status = 500
    return plain_text(status, text, headers, reason=error.reason)
