"""``AccessLogs`` in ``proxy-defaults`` turns the built-in proxies' log on and off while they run."""

import json
from pathlib import Path

import pytest

from tests.support.nodes.small_mesh import SmallMesh, poll, small_mesh


async def log_to(mesh: SmallMesh, path: Path | None) -> None:
    logs = {"Enabled": True, "Type": "file", "Path": str(path)} if path else {}
    await mesh.write({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}, "AccessLogs": logs})


async def applied(mesh: SmallMesh, field: str, value: object) -> None:
    async def values() -> set[object]:
        return {runner.sidecar.config.self.config.get(field) == value for runner, _ in mesh.proxies.values()}

    await poll(values, lambda found: found == {True})


async def test_sidecars_and_gateways_follow_the_entry(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "access.json"

    async def logged() -> set[tuple[str, str, str]]:
        lines = path.read_text().splitlines() if path.exists() else []
        return {(row["direction"], row["source"], row["path"]) for row in map(json.loads, lines)}

    async def has_all_lines() -> bool:
        assert (await mesh.get(), await mesh.get(via="web")) == (200, 200)
        sides = {(side, source, "/cart") for side in ("inbound", "outbound") for source in ("web", "edge")}
        return sides <= await logged()

    async with small_mesh(tmp_path) as mesh:
        await log_to(mesh, path)
        await poll(has_all_lines)

        await log_to(mesh, None)
        await applied(mesh, "access_logs", None)
        assert await mesh.get("/cart/unlogged", via="web") == 200

        missing = tmp_path / "missing" / "log"
        await log_to(mesh, missing)
        await applied(mesh, "access_logs", {"Enabled": True, "Type": "file", "Path": str(missing)})
        assert f"cannot write the access log {missing}" in caplog.text
        assert await mesh.get(via="web") == 200
    assert "/cart/unlogged" not in path.read_text()
