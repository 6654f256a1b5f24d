"""A plain request in the form that handlers take."""

import asyncio
from typing import Any

from aiohttp import web
from multidict import MultiDict, MultiDictProxy
from yarl import URL

from node.api.http.requests.body import Body
from node.api.http.server.front.client import Client
from node.api.http.server.front.heads import Head, parse_query

_NO_QUERY = MultiDictProxy[str](MultiDict())


class PlainRequest(dict[Any, Any]):
    """The part of ``web.Request`` that the API uses. aiohttp's own class would add a tenth to a small request.

    A test checks that it has every attribute that the source mentions.
    """

    __slots__ = (
        "_client", "app", "content", "content_length", "headers", "match_info", "method", "path", "query", "raw_path",
        "remote",
    )  # fmt: skip
    match_info: web.UrlMappingMatchInfo
    """Set by the router."""

    def __init__(self, app: web.Application, head: Head, body: Body, client: Client) -> None:
        self._client = client
        self.app = app
        self.content = body
        self.content_length = head.body_size
        self.headers = head.fields.headers
        self.method = head.method
        self.raw_path = head.target
        self.remote = client.peer
        path, _, query = head.target.partition("?")
        self.path = self.rel_url.path if "%" in path else path
        self.query = parse_query(query) if query else _NO_QUERY

    @property
    def rel_url(self) -> URL:
        path, _, query = self.raw_path.partition("?")
        return URL.build(path=path, query_string=query, encoded=True)

    @property
    def query_string(self) -> str:
        return self.rel_url.query_string

    @property
    def transport(self) -> asyncio.Transport | None:
        return self._client.transport

    @property
    def secure(self) -> bool:
        return self._client.is_secure

    def get_extra_info(self, name: str) -> Any:
        transport = self._client.transport
        return None if transport is None else transport.get_extra_info(name)
