"""A tour of Lictor's promises, on three servers and two hosts. It uses only the pytest plugin."""

import pytest

pytestmark = pytest.mark.mesh(servers=3, clients=2)


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """The files of two replicas. Each says where it runs, and is healthy while it has the file ``health``."""
    root = tmp_path_factory.mktemp("api")
    for number in "12":
        (root / number).mkdir()
        (root / number / "host").write_text(f"client-{number}")
        (root / number / "health").touch()
    return root


@pytest.fixture(scope="module")
def mesh(shared_mesh, folders):
    command = "python -m http.server -b 127.0.0.1 -d {meta.folder} {port}"
    shared_mesh.service("api", command, replicas=2, cwd=folders, meta={"folder": "{replica}"}, check="/health")
    shared_mesh.service("web", upstreams=["api"], node="client-1")
    shared_mesh.allow("web", "api")
    return shared_mesh


def hosts_reached(mesh):
    """Call ``api`` as ``web``, and return the hosts that have responded. A failed call raises an exception."""
    return {mesh.services["web"].upstream("api").get("/host").text for _ in range(30)}


@pytest.mark.quick
def test_calls_are_balanced_across_hosts(mesh):
    assert hosts_reached(mesh) == {"client-1", "client-2"}


@pytest.mark.quick
def test_any_node_answers(mesh):
    for name, writer in mesh.nodes.items():
        assert writer.api.request("PUT", "/v1/kv/last-writer", name).json()
        for reader in mesh.nodes.values():
            assert reader.api.get("/v1/kv/last-writer?raw").text == name


@pytest.mark.quick
def test_the_catalog_intentions_and_ca_root_survive_the_leader(mesh):
    def state():
        paths = ("catalog/service/api", "connect/intentions", "connect/ca/roots")
        return [mesh.leader.api.get(f"/v1/{path}?consistent").json() for path in paths]

    mesh.deny("web", "api")
    before = state()
    with mesh.leader.kill():
        assert state() == before
        with pytest.raises(OSError):
            hosts_reached(mesh)
        mesh.allow("web", "api")
        assert hosts_reached(mesh)


def test_a_minority_cannot_write(mesh):
    minority = mesh.leader
    with minority.partition(host=True):
        assert minority.run("kv put -wait 1s side/minority x", check=False).returncode != 0
        assert mesh.leader.run("kv put -wait 30s side/majority x").returncode == 0
    assert minority.run("kv get -wait 30s -keys side/").stdout == "side/majority\n"


def test_calls_leave_an_unhealthy_replica(mesh, folders):
    (folders / "1/health").unlink()
    mesh.wait()
    assert hosts_reached(mesh) == {"client-2"}

    (folders / "1/health").touch()
    mesh.wait()
    assert hosts_reached(mesh) == {"client-1", "client-2"}


def test_calls_leave_a_dead_host(mesh):
    with mesh.nodes["client-2"].kill(host=True):
        assert hosts_reached(mesh) == {"client-1"}
