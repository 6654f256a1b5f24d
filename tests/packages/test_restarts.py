"""Under the package's unit, clients do not notice a restart of their agent, and do notice a start that fails."""

from pathlib import Path

from tests.support.system.machines import Machines
from tests.support.system.restarts import CONFIG, Restarts

RESTARTS = 20


def test_restarts_lose_nothing_and_a_failed_start_closes_the_ports(installed: Path) -> None:
    with Machines(installed) as machines:
        restarts = Restarts(machines, "a")
        for _ in range(RESTARTS):
            outcome = restarts.restart()
            assert outcome.sent
            assert (outcome.requests, outcome.queries, outcome.has_lost_lock) == ({}, {}, False)

        client = machines.by_name["a-client"]
        ports = "ss -Hltun '( sport = 8500 or sport = 8600 )'"
        assert len(client.shell(ports).stdout.splitlines()) == 3
        client.write(CONFIG, b'{"no_such_key": true}')
        assert client.shell("systemctl restart lictor-agent", check=False).returncode
        client.wait_for(f'[ -z "$({ports})" ]')
