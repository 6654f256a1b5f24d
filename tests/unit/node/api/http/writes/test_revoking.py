"""The commands that revoke an instance on one node."""

from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.proxy_config.leaf import SERIALS_MAX
from node.api.http.writes import revoking
from node.backend.protocol.reports import EXPIRED, AgentProbeReply, ProbeResult
from raftstate.model.rows.certificates import EXPIRED_REASON
from raftstate.state.commands import RevokeOnNode

BODY = revoking.RevocationBody(revoking.ON_NODE, "web-1", reason="leaked", node="n1")


async def commands_for(monkeypatch: pytest.MonkeyPatch, expired: dict[str, bool]) -> list[RevokeOnNode]:
    """Revoke an instance whose agent reports these serial numbers."""
    results = tuple(ProbeResult(text=serial, cause=EXPIRED if expired[serial] else "") for serial in expired)
    write = AsyncMock()
    monkeypatch.setattr(revoking, "call_operator", AsyncMock(return_value=AgentProbeReply(results=results)))
    monkeypatch.setattr(revoking, "write", write)
    await revoking.revoke(Mock(), Mock(), BODY)
    return [call.args[2] for call in write.call_args_list]


@pytest.mark.parametrize(
    ("expired", "marked"),
    [
        ({"01": False, "02": False}, ()),
        ({"01": True, "02": False}, ("01",)),
        ({"01": True, "02": True, "03": True}, ("02", "03")),
        ({"01": True}, ()),
    ],
)
async def test_all_are_revoked_at_once_and_one_keeps_the_operator_s_reason(
    monkeypatch: pytest.MonkeyPatch, expired: dict[str, bool], marked: tuple[str, ...]
) -> None:
    first, *others = await commands_for(monkeypatch, expired)
    assert first == RevokeOnNode("n1", "web-1", tuple(expired), "leaked")
    assert others == ([RevokeOnNode("n1", "web-1", marked, EXPIRED_REASON)] if marked else [])


async def test_an_agent_cannot_report_any_number_of_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    serials = [number.to_bytes(2).hex(":") for number in range(3 * SERIALS_MAX)]
    commands = await commands_for(monkeypatch, dict.fromkeys(serials, False))
    assert commands == [RevokeOnNode("n1", "web-1", tuple(serials[: 2 * SERIALS_MAX]), "leaked")]
