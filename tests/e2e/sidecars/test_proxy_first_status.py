"""The calling sidecar reads the first HTTP/1 status on a TCP connection."""

import pytest

from tests.support.sidecars.agentless import Mesh, naming
from tests.support.timing.loops import with_mesh


@pytest.mark.parametrize(
    ("line", "is_5xx", "is_served"),
    [
        ("HTTP/1.1 200 OK", False, True),
        ("HTTP/1.0 404 Not Found", False, False),
        ("HTTP/1.1 503 Unavailable", True, False),
        ("HTTP/1.1 5", False, True),
        ("-ERR 1.1 500", False, True),
    ],
)
@with_mesh
async def test_the_status_counts_for_its_instance(mesh: Mesh, line: str, is_5xx: bool, is_served: bool) -> None:
    server = await mesh.member("backend", "backend-1", port=(await mesh.app(naming(line))).port)
    await server.allow("web")
    client = await mesh.member("web", "web-1", upstreams=("backend",))
    await client.route("backend", server.endpoint)
    assert await client.ask() == f"{line}\n".encode()
    (instance,) = client.sidecar.upstreams.by_name["backend"].cluster.balancer.instances.values()
    assert (instance.stats.first_errors.value, instance.stats.was_served) == (is_5xx, is_served)
    assert instance.stats.errors.value == 0
