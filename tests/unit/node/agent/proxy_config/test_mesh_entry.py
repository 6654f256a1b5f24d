"""The agent passes the mesh entry's ``RequestNormalization`` on to every kind of proxy."""

from pathlib import Path

import pytest

from raftstate.model.proxy.normalization import ESCAPED_SLASH_ACTIONS, UNDERSCORE_ACTIONS, RequestNormalization
from tests.support.api.http_api import serving
from tests.support.gateways.config_stream import streaming
from tests.support.state.large_entries import entry

SETTINGS = [
    ({"InsecureDisablePathNormalization": True}, RequestNormalization(disabled=True)),
    ({"MergeSlashes": True}, RequestNormalization(merge_slashes=True)),
    *(
        ({"PathWithEscapedSlashesAction": action}, RequestNormalization(escaped_slashes=action))
        for action in ESCAPED_SLASH_ACTIONS
    ),
    *(({"HeadersWithUnderscoresAction": one}, RequestNormalization(underscores=one)) for one in UNDERSCORE_ACTIONS),
    ({"HeadersWithUnderscoresAction": "ALLOW"}, None),
]


@pytest.mark.parametrize("kind", ["", "api-gateway", "terminating-gateway"])
async def test_a_proxy_follows_each_normalization_setting(tmp_path: Path, kind: str) -> None:
    async with serving(tmp_path) as node, streaming(node, kind) as stream:
        await stream.until(lambda: stream.known.self is not None)
        for fields, expected in SETTINGS:
            await stream.write(entry("mesh", "mesh", HTTP={"Incoming": {"RequestNormalization": fields}}))
            await stream.until(lambda expected=expected: stream.known.self.normalization == expected)
