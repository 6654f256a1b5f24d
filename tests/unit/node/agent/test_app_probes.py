"""An application is hung if its connections stay in the accept queue."""

import socket

import pytest

from node.agent import app_probes


@pytest.mark.parametrize("bind", ["127.0.0.1", "0.0.0.0"])
async def test_only_a_connection_that_stays_unaccepted_counts(bind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app_probes, "WAITS_S", (0.01,))
    with socket.create_server((bind, 0)) as server:
        port = server.getsockname()[1]

        async def causes() -> list[str]:
            return [item.cause for item in await app_probes.probe_apps([("", port), ("db.example", port), ("", 0)])]

        assert await causes() == ["", "", ""]
        with socket.create_connection(("127.0.0.1", port)):
            assert await causes() == [app_probes.HUNG, "", ""]
            with server.accept()[0]:
                assert await causes() == ["", "", ""]
