"""The web UI's static files: content, response headers, and inclusion in every package."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from setuptools import Distribution
from setuptools.config.pyprojecttoml import apply_configuration

from node.api.http.ui.files import ASSETS, KINDS_FILE, files
from tests.support.api.http_api import Node, serving

ROOT = Path(__file__).parents[6]


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with serving(tmp_path) as node:
        yield node


@pytest.mark.parametrize("path", ["/ui/", "/ui/services", "/ui/services/web.js", "/ui/services/a%2Fb"])
async def test_every_view_serves_the_page(node: Node, path: str) -> None:
    async with node.http.get(node.url + path) as answer:
        assert answer.status == 200
        assert answer.content_type == "text/html"
        assert await answer.read() == (ASSETS / "index.html").read_bytes()


@pytest.mark.parametrize("path", ["/", "/ui"])
async def test_the_root_url_redirects_to_the_ui(node: Node, path: str) -> None:
    async with node.http.get(node.url + path, allow_redirects=False) as answer:
        assert (answer.status, answer.headers["Location"]) == (301, "/ui/")


async def test_a_file_cached_by_the_browser_is_not_resent(node: Node) -> None:
    async with node.http.get(f"{node.url}/ui/assets/app.js") as answer:
        assert (answer.status, answer.content_type) == (200, "text/javascript")
        etag = answer.headers["ETag"]
    async with node.http.get(f"{node.url}/ui/assets/app.js", headers={"If-None-Match": etag}) as answer:
        assert (answer.status, await answer.read()) == (304, b"")
    async with node.http.get(f"{node.url}/ui/assets/app.js", headers={"If-None-Match": '"older"'}) as answer:
        assert answer.status == 200


@pytest.mark.parametrize("name", ["none.js", "", "..%2Ffiles.py", "%2Fetc%2Fpasswd", "views"])
async def test_only_ui_files_are_served(node: Node, name: str) -> None:
    async with node.http.get(f"{node.url}/ui/assets/{name}") as answer:
        assert answer.status == 404


async def test_the_policy_allows_no_inline_code_and_no_frame(node: Node) -> None:
    async with node.http.get(f"{node.url}/ui/") as answer:
        policy = dict(part.strip().split(" ", 1) for part in answer.headers["Content-Security-Policy"].split(";"))
        assert answer.headers["X-Content-Type-Options"] == "nosniff"
    assert policy["default-src"] == policy["frame-ancestors"] == "'none'"
    assert policy["script-src"] == policy["style-src"] == "'self'"


def test_no_file_refers_to_another_host_except_in_examples() -> None:
    for name, file in files().items():
        addresses = re.findall(rb"https?://(?!login\.example\.com)[^\s\"'`]+", file.body)
        assert set(addresses) <= {b"http://www.w3.org/2000/svg"}, name


def test_packages_have_every_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)
    project = apply_configuration(Distribution(), ROOT / "pyproject.toml")
    project.include_package_data = False  # what MANIFEST.in adds does not count: it would run commands that write
    built = project.get_command_obj("build_py")
    built.ensure_finalized()
    packed = {f"{package}/{name}" for package, _, _, names in built.data_files for name in names}
    kept = files().keys() - {KINDS_FILE}  # which is made when it is asked for
    assert kept
    assert {f"node.api.http.ui/assets/{name}" for name in kept} <= packed
