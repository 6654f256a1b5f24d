"""When a node repeats a renewal that has failed."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock

import pytest

from node.errors import NoLeader
from node.security.tls import renewal as module
from node.security.tls.contexts import TlsFiles
from tests.support.timing.virtual_time import in_virtual_time


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), NoLeader("no leader")])
@in_virtual_time
async def test_a_renewal_follows_soon_after_a_fault_of_any_length(error, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(module, "adopted_trust_version", lambda *_: "old")
    monkeypatch.setattr(module, "datacenter_error", lambda *_: None)
    renewal = module.CertificateRenewal(TlsFiles(tmp_path), "n", AsyncMock(), Mock(), datacenter="dc1", spread_s=5)
    renew = AsyncMock(side_effect=error)
    monkeypatch.setattr(renewal, "_renew", renew)
    renewal.announce("new")
    task = asyncio.create_task(renewal.run())
    for _ in range(50):
        renew.reset_mock()
        await asyncio.sleep(35)
        assert renew.called
    assert renew.call_count <= 3
    task.cancel()


def test_cas_that_another_node_of_the_directory_has_renewed_need_no_restart(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(module, "adopted_trust_version", lambda *_: "old")
    monkeypatch.setattr(module, "datacenter_error", lambda *_: None)
    files = TlsFiles(tmp_path)
    for path in (files.ca, files.cert("n"), files.key("n")):
        path.write_text("old")
    renewal = module.CertificateRenewal(files, "n", AsyncMock(), Mock(), datacenter="dc1", spread_s=5)
    files.ca.write_text("new")
    assert renewal.is_file_replaced()
    renewal.announce("new")
    assert not renewal.is_file_replaced()
