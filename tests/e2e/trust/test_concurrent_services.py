"""`lictor services add` runs several times at once on one host, as from a parallel deployment."""

from collections.abc import Iterator

import pytest

from tests.support.nodes.set_up_hosts import SetUpHost, set_up_hosts

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SetUpHost]:
    with set_up_hosts(tmp_path_factory.mktemp("concurrent"), "server-1") as (server,):
        server.set_up_server()
        yield server


def add_at_once(host: SetUpHost, *arguments: str) -> str:
    commands = [f"(lictor services add {text} || echo failed) &" for text in arguments]
    return host.shell("\n".join([*commands, "wait"]))


def sidecar_ports(host: SetUpHost, service: str) -> list[int]:
    rows = host.api(host.token("management")).agent.services().fetch().values()
    return [row["Port"] for row in rows if row.get("Kind") and row["ID"].startswith(service)]


def test_instances_get_their_own_ports_and_share_one_token(host: SetUpHost) -> None:
    output = add_at_once(host, "web -id web-1", *(f"web -id web-{number} -shared" for number in range(2, 6)))
    assert len(set(sidecar_ports(host, "web"))) == 5
    assert "failed" not in output
    tokens = host.api(host.token("management")).get("/v1/acl/tokens").json()
    assert sum(token.get("ServiceIdentities") == [{"ServiceName": "web"}] for token in tokens) == 1
