"""Real servers depend on pysyncobj's decisions: without one of them, they accept no write."""

import pytest

from cli.local.cluster.supervisor import Supervisor
from tests.chaos import planted_server
from tests.chaos.support_chaos import Witness, leader_of, server_processes, term_of
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("bug", [planted_server.NONE, *planted_server.LIBRARY_BUGS])
def test_servers_accept_writes_only_with_the_whole_library(tmp_path, bug):
    with server_processes(tmp_path) as cluster:
        witness = Witness(cluster)
        assert witness.write(leader_of(cluster), "key", "before")
        term = term_of(cluster)
        cluster.kill(*cluster.names)
        Supervisor(cluster.layout, planted_server.program(bug)).start(cluster.names)
        wait_until(
            lambda: min(node.term for node in cluster.status()) > term, what="all servers take part in an election"
        )
        accepted = [witness.write(node, "key", "after", timeout_s=5) for node in cluster.names]
        assert accepted == [bug == planted_server.NONE] * 3
        assert all(node.term > term for node in cluster.status()), "the servers still run"
