"""A node's advertised addresses are tagged by their IP version."""

from pathlib import Path

import pytest

from tests.support.api.http_api import serving

V4, V6 = "192.0.2.1", "2001:db8::1"


@pytest.mark.parametrize(
    ("lan", "wan", "configured", "expected"),
    [
        (V4, "", {}, {"lan_ipv4": V4, "wan_ipv4": V4}),
        (V6, "", {}, {"lan_ipv6": V6, "wan_ipv6": V6}),
        (V4, V6, {}, {"lan_ipv4": V4, "wan_ipv6": V6}),
        (V6, "", {"wan_ipv4": V4, "wan_ipv6": "::2"}, {"lan_ipv6": V6, "wan_ipv4": V4, "wan_ipv6": "::2"}),
    ],
)
async def test_tags(tmp_path: Path, lan: str, wan: str, configured: dict[str, str], expected: dict[str, str]) -> None:
    async with serving(tmp_path) as node:
        options = node.agent.options
        options.address, options.wan_address, options.tagged_addresses = lan, wan, configured
        assert node.agent.node_row().tagged_addresses == {"lan": lan, "wan": wan or lan, **expected}
