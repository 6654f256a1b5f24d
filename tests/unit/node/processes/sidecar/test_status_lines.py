"""What a sidecar records about itself for ``lictor status``."""

from types import SimpleNamespace

import pytest

from node.host.process_state.records import RECORDER
from node.host.process_state.status import LOCKED_OUT
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.status_lines import StatusLines


def configuration(*, registered):
    return SimpleNamespace(registered=registered, drain_s=5.0, upstreams=(), external=None)


@pytest.mark.parametrize(
    ("history", "is_locked_out"),
    [
        (["registered"], True),
        (["registered", "leaving"], False),
        (["registered", "leaving", "deregistered"], False),
        (["registered", "deregistered", "registered"], True),
    ],
)
def test_a_deregistered_sidecar_whose_token_is_deleted_is_not_locked_out(monkeypatch, history, is_locked_out):
    reasons = []
    monkeypatch.setattr(RECORDER, "report", lambda reason, detail: reasons.append(reason))
    lines = StatusLines(SidecarPlan("web", "web", 80))
    for state in history:
        lines.print_changes(configuration(registered=state != "deregistered"), "", is_leaving=state == "leaving")
    lines.print_changes(configuration(registered=False), "its ACL token was deleted")
    assert (LOCKED_OUT in reasons) == is_locked_out


def test_a_replaced_process_is_never_locked_out(monkeypatch):
    reasons = []
    monkeypatch.setattr(RECORDER, "report", lambda reason, detail: reasons.append(reason))
    lines = StatusLines(SidecarPlan("web", "web", 80))
    lines.print_changes(configuration(registered=False), "its ACL token has expired")
    lines.hand_over()
    lines.print_changes(configuration(registered=False), "its ACL token was deleted")
    assert reasons == [LOCKED_OUT, ""]
