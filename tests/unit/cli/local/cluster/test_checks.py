"""The key ``check`` of a service in a local cluster."""

import pytest

from cli.errors import UserFacingError
from cli.local.cluster.layout import Layout, Plan
from cli.local.cluster.workloads import workloads_of
from node.config.local_cluster import Placement


def checks(tmp_path, check, more="port = 8080\nreplicas = 2"):
    file = tmp_path / "cluster.toml"
    file.write_text(f"{Plan(1, 0).toml()}[services.api]\n{more}\ncheck = {check}\n")
    return [workload.check for workload in workloads_of(Layout(tmp_path).place(file, Placement()))]


@pytest.mark.parametrize(
    "check", ['"/health"', '"health"', '"http://127.0.0.1:{port}/health"', '{ HTTP = "/health" }']
)
def test_a_path_is_checked_on_each_replica(tmp_path, check):
    defaults = {"Name": "App healthy", "Interval": "1s", "Timeout": "2s"}
    expected = [defaults | {"HTTP": f"http://127.0.0.1:{port}/health"} for port in (8080, 8081)]
    assert checks(tmp_path, check) == expected


def test_a_definition_keeps_its_own_values(tmp_path):
    first, _ = checks(tmp_path, '{ name = "rpc", grpc = "localhost:{port}", interval = "5s", timeout = "1s" }')
    assert first == {"name": "rpc", "grpc": "localhost:8080", "interval": "5s", "timeout": "1s"}
    assert checks(tmp_path, '{ ttl = "5s" }', "") == [{"Name": "App healthy", "ttl": "5s"}]


@pytest.mark.parametrize(
    ("check", "more", "error"),
    [
        ('"/health"', "", "needs the service's port"),
        ("5", "", "an HTTP path"),
        ('{ htp = "/health" }', "", "htp"),
        ('{ http = "/", tcp = "localhost:1" }', "port = 1", "only one type"),
        ('{ http = "/", interval = "often" }', "port = 1", "often"),
        ('{ id = "one", http = "/" }', "port = 1\nreplicas = 2", "omit its id"),
    ],
)
def test_a_wrong_check_is_refused_before_anything_starts(tmp_path, check, more, error):
    with pytest.raises(UserFacingError, match=rf"services\.api\.check.*{error}"):
        checks(tmp_path, check, more)
