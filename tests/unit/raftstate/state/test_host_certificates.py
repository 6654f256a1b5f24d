"""Whose later certificate prevents the renewal of an expired one."""

import pytest

from raftstate.model.rows import new_defaults
from raftstate.state import commands as c
from raftstate.state.host_certificates import renewal_problem
from tests.support.state.log import Log


@pytest.mark.parametrize(("is_expelled", "problem"), [(False, "a later certificate has replaced it"), (True, "")])
def test_another_host_of_the_same_name_counts_unless_it_was_expelled(is_expelled, problem):
    log = Log()
    log.do(c.KVSet(new_defaults.KEY, new_defaults.RENEW_EXPIRED_CERTIFICATES.name.encode()))
    log.do(c.RecordCertificate("other", "web", expires_at=200))
    if is_expelled:
        log.do(c.ExpelHost("web"))
    log.do(c.AdmitHost("own", "web"))
    assert renewal_problem(log.machine.store, c.RenewExpiredCertificate("own", "web", expires_at=100)) == problem
