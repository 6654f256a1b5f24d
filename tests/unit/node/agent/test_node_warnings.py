"""When the text of a node warning reaches the catalog."""

from pathlib import Path

from raftstate.model.rows.catalog import NODE_WARNING
from tests.support.api.http_api import Node, serving
from tests.support.promises import eventually


async def stored_warnings(node: Node) -> list[str]:
    """Return the warnings in the catalog, once the agent has nothing left to push."""
    await eventually(lambda: not node.agent.sync.pending)
    rows = await node.get("/v1/health/state/warning")
    return [row["Output"] for row in rows if row["CheckID"].startswith(NODE_WARNING)]


async def test_a_new_cause_is_pushed_at_once(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for text in ("permission denied", "the ID is in use"):
            node.agent.set_node_warning("configured-services", text)
            assert await stored_warnings(node) == [text]


async def test_a_new_measurement_waits_for_the_periodic_sync(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for text in ("900 MiB left", "899 MiB left"):
            node.agent.set_node_warning("disk", text, is_measurement=True)
            assert await stored_warnings(node) == ["900 MiB left"]
