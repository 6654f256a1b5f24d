"""``services remove`` deletes a service's token only in clusters that have that default."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from cli.commands.setup import services
from node.host.host_tokens import MANAGEMENT, service_token, token_path


@pytest.mark.parametrize("is_kept", [False, True])
def test_only_a_shared_proxy_keeps_the_token(
    is_kept: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in (MANAGEMENT, service_token("web")):
        token_path(tmp_path, name).parent.mkdir(parents=True, exist_ok=True)
        token_path(tmp_path, name).write_text("secret")
    api = Mock()
    api.copy_with.return_value = api
    api.agent.services().fetch.return_value = {}
    api.acl.own_token().fetch.return_value = {"AccessorID": "id"}
    monkeypatch.setattr(services, "_host", lambda _: (tmp_path, api))
    monkeypatch.setattr(services, "node_name", lambda _: "server-1")

    services._remove_unused_token(Mock(), tmp_path, "web", is_draining=is_kept)

    assert api.acl.tokens.delete.called != is_kept
    assert token_path(tmp_path, service_token("web")).exists() == is_kept
    assert ("lictor services disallow web -node server-1" in capsys.readouterr().err) == is_kept
