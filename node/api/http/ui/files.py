"""Serves the web UI at ``/ui``: the static files in ``assets/``, and a generated description of each entry kind.

The files contain no cluster data. The UI fetches everything from the API with the user's token.
"""

import hashlib
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import msgspec
from aiohttp import web

from node.api.http.requests.context import OPEN, Context, Routes
from node.api.http.requests.errors import HttpError
from node.tasks import LOADING
from raftstate.entries import KINDS
from raftstate.entries.key_material import SECRET_FIELDS
from raftstate.entries.kinds.definition import Kind
from raftstate.state.global_objects import LOCAL_KINDS

routes = Routes("ui", read=OPEN)

ASSETS = Path(__file__).parent / "assets"
INDEX = "index.html"
KINDS_FILE = "configuration/kinds.json"
_TYPES = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
    ".json": "application/json",
}
_HEADERS = {
    # Forbid inline code and styles and other origins, and stop scripts from turning text into markup.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-cache",  # the browser caches files and revalidates them by ETag
}


@dataclass(frozen=True, slots=True)
class File:
    """One file of the web UI."""

    body: bytes
    media_type: str
    etag: str


@cache
def files() -> dict[str, File]:
    """Return the web UI's files by their path in ``assets/``, including the generated description of entry kinds."""
    by_path = {KINDS_FILE: _file(_kinds(), ".json")}
    for path in sorted(ASSETS.rglob("*")):
        if path.suffix in _TYPES:
            by_path[path.relative_to(ASSETS).as_posix()] = _file(path.read_bytes(), path.suffix)
    return by_path


def _file(body: bytes, suffix: str) -> File:
    return File(body, _TYPES[suffix], f'"{hashlib.sha256(body).hexdigest()[:24]}"')


def _kinds() -> bytes:
    """Return the editor's description of each kind of configuration entry."""
    return msgspec.json.encode({name: _editor_schema(kind) for name, kind in KINDS.items()})


def _editor_schema(kind: Kind) -> dict[str, object]:
    return {
        "label": kind.editor.label,
        "description": kind.editor.description,
        "fields": kind.editor.fields,
        "template": kind.editor.template,
        "name": kind.only_name,
        "alwaysIncluded": kind.always_included,
        "secrets": SECRET_FIELDS.get(kind.name, ()),
        "isGlobal": kind.name not in LOCAL_KINDS,
    }


async def _send(request: web.Request, name: str) -> web.StreamResponse:
    file = (await LOADING.run(files)).get(name)
    if file is None:
        raise HttpError(404, f"the web UI has no file {name!r}")
    headers = {**_HEADERS, "ETag": file.etag}
    if file.etag in request.headers.get("If-None-Match", ""):
        return web.Response(status=304, headers=headers)
    return web.Response(body=file.body, content_type=file.media_type, charset="utf-8", headers=headers)


@routes.add("GET", "/", response=None, statuses=(301,))
@routes.add("GET", "/ui", name="ui", response=None, statuses=(301,))
async def home(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Redirect to the web UI."""
    return web.Response(status=301, headers={"Location": "/ui/"})


@routes.add("GET", "/ui/assets/{name:.*}", response=bytes)
async def asset(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A script, stylesheet or image of the web UI."""
    return await _send(request, request.match_info["name"])


@routes.add("GET", "/ui/{view:.*}", response=bytes)
async def view(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The web UI's page. Its script renders the view for the path."""
    return await _send(request, INDEX)
