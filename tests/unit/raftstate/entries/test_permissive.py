"""Who may turn on permissive mTLS, and how plaintext callers are counted."""

from raftstate.entries.permissive import is_permissive, permissive_problem
from raftstate.model.proxy.permissive import CALLERS_MAX, PlaintextCaller, PlaintextCallers

PERMISSIVE, STRICT = {"MutualTLSMode": "permissive"}, {"MutualTLSMode": "strict"}
ALLOWED = {("mesh", "mesh"): {"AllowEnablingPermissiveMutualTLS": True}}


def test_the_mesh_entry_counts_as_it_is_after_the_write() -> None:
    change = {("proxy-defaults", "global"): PERMISSIVE}
    assert permissive_problem(change, {})
    assert not permissive_problem({**change, **ALLOWED}, {})
    assert permissive_problem({**change, ("mesh", "mesh"): None}, ALLOWED)


def test_a_service_overrides_the_default_mode() -> None:
    assert is_permissive({"MutualTLSMode": ""}, PERMISSIVE)
    assert not is_permissive(STRICT, PERMISSIVE)


def test_a_scan_does_not_evict_a_connected_caller() -> None:
    callers = PlaintextCallers()
    callers.record("192.0.2.1", 1.0, opened=1, active=1)
    for number in range(2 * CALLERS_MAX):
        callers.record(f"2001:db8::{number}", 2.0, opened=1)
    assert len(callers.all()) == CALLERS_MAX
    assert PlaintextCaller("192.0.2.1", 1, 1, 1.0) in callers.all()
