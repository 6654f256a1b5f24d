"""`PlainRequest` stands in for aiohttp's request."""

import random
import re
from pathlib import Path
from types import SimpleNamespace

from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from yarl import URL

import node
from node.api.http.requests.body import Body
from node.api.http.server.front.heads import parse_head
from node.api.http.server.front.request import PlainRequest

ONLY_FOR_AIOHTTP = {"long_heads.py", "lists.py", "injector.py"}


def plain(target):
    head = parse_head(f"PUT {target} HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n".encode())
    return PlainRequest(None, head, Body(b"x"), SimpleNamespace(peer="::1", is_secure=False))


def test_it_has_every_attribute_that_the_source_uses():
    files = (file for file in Path(node.__file__).parent.rglob("*.py") if file.name not in ONLY_FOR_AIOHTTP)
    texts = (text for text in map(Path.read_text, files) if re.search(r"web\.(Base)?Request", text))
    used = {name for text in texts for name in re.findall(r"\brequest\.(\w+)", text)} & set(dir(web.Request))
    assert "match_info" in used
    assert used - set(dir(PlainRequest)) == set()


def test_its_attributes_equal_those_of_aiohttp():
    ours = plain("/a%20b?c=d+e")
    theirs = make_mocked_request("PUT", "/a%20b?c=d+e", ours.headers)
    for name in ("method", "path", "raw_path", "query", "query_string", "rel_url", "content_length", "secure"):
        assert getattr(ours, name) == getattr(theirs, name), name


def test_any_target_is_decoded_as_aiohttp_does():
    rng = random.Random(1)
    for _ in range(500):
        target = "/" + "".join(rng.choices([*"ab??&&==/.;+%", "%26", "%2F", "%C3%A9", "%ff"], k=rng.randrange(10)))
        path, _, query = target.partition("?")
        url, request = URL.build(path=path, query_string=query, encoded=True), plain(target)
        assert (request.path, request.query) == (url.path, url.query), target
