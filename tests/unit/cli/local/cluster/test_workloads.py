"""The services and gateways of a cluster.toml: validation, and the processes started for them."""

import os
import subprocess
from pathlib import Path

import pytest

from cli.errors import UserFacingError
from cli.local.cluster.layout import Layout, Plan
from cli.local.cluster.ownership import remove
from cli.local.cluster.user_config import adopt
from cli.local.cluster.workloads import agent_variables, teardown_steps, workloads_of
from node.config.file import load_config, parse_config
from node.errors import ConfigErrors
from node.security.tls.certificates import create_first_pki

NODES = Plan(1, 2).toml()


def parse(tables):
    return parse_config(NODES + tables, Path("/srv/cluster.toml"))


def test_replicas_get_consecutive_ports_and_are_spread_over_the_agents():
    config = parse("[services.api]\ncommand = \"serve --port {port} 'a b'\"\nport = 9000\nreplicas = 3")
    assert [(w.name, w.node, w.command, w.env) for w in workloads_of(config)] == [
        ("api-1", "client-1", ("serve", "--port", "9000", "a b"), {"PORT": "9000"}),
        ("api-2", "client-2", ("serve", "--port", "9001", "a b"), {"PORT": "9001"}),
        ("api-3", "client-1", ("serve", "--port", "9002", "a b"), {"PORT": "9002"}),
    ]


def test_named_ports_are_passed_to_the_app():
    table = 'command = "serve {port} {port.peer-url}"\nports = { client = 2379, peer-url = 2390 }\nreplicas = 2'
    _, second = workloads_of(parse(f"[services.etcd]\n{table}"))
    assert (second.command, second.ports) == (("serve", "2380", "2391"), {"client": 2380, "peer-url": 2391})
    assert second.env == {"PORT": "2380", "PORT_CLIENT": "2380", "PORT_PEER_URL": "2391"}


def test_transparent_services_use_no_port_of_the_host():
    table = 'command = "serve"\nport = 80\ntransparent = true\n'
    a, b = workloads_of(parse(f'[services.a]\n{table}[services.b]\n{table}pass_ports = ["5432", "8125/udp"]'))
    assert (a.arguments[3:], b.arguments[3:]) == (("-transparent",), ("-transparent", "-pass", "5432,8125/udp"))
    assert (a.port, a.host_port) == (80, 0)


@pytest.mark.parametrize(
    ("tables", "error"),
    [
        ("[services.a]\nreplica = 2", "did you mean 'replicas'"),
        ('[services.a]\nnode = "client-9"', "'client-9' is not in this file"),
        ('[services.a]\ncommand = "serve | tee log"', "without a shell"),
        ('[services.a]\ncommand = "serve $PORT"', "without a shell"),
        ("[services.a]\nport = 80\nreplicas = 2\n[services.b]\nport = 81", "b-1 would use port 81, as a-2 does"),
        ("[services.a]\nports = { a = 80, b = 81 }\nreplicas = 2", "a-2 would use port 81, as a-1 does"),
        ("[services.a]\nports = { a = 80 }\nport = 80", "it replaces port"),
        ('[services.a]\nports = { a = "80" }', "each port must be a number"),
        ("[services.a]\ntransparent = true", "it needs a command"),
        ('[services.a]\npass_ports = ["80"]', "it needs transparent = true"),
        ("[services.client]", "client-1 is already used by nodes.client-1"),
        ('[gateways."../x"]', "a name must consist of"),
    ],
)
def test_invalid_tables_are_rejected(tables, error):
    with pytest.raises(ConfigErrors, match=error):
        parse(tables)


def test_a_file_for_other_hosts_is_rejected_before_anything_is_written(tmp_path):
    file = tmp_path / "cluster.toml"
    file.write_text('[nodes.s1]\nrole = "server"\nbind_address = "192.0.2.1"')
    with pytest.raises(UserFacingError, match=r"192\.0\.2\.1 is not a local address"):
        adopt(Layout(tmp_path / "run"), file)
    create_first_pki(load_config(file))
    assert list(tmp_path.iterdir()) == [file]


def test_remove_keeps_the_file_and_what_existed_before(tmp_path):
    file, layout = tmp_path / "cluster.toml", Layout(tmp_path / "run")
    file.write_text(NODES)
    (tmp_path / "data/server-1").mkdir(parents=True)
    adopt(layout, file)
    (tmp_path / "data/client-1").mkdir()
    remove(layout)
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["cluster.toml", "data", "server-1"]


def test_the_first_agent_of_a_new_local_cluster_creates_its_certificates(tmp_path):
    (tmp_path / "cluster.toml").write_text(NODES)
    create_first_pki(load_config(tmp_path / "cluster.toml"))
    assert (tmp_path / "tls/client-2.pem").exists()


def test_each_replica_has_its_own_meta():
    config = parse('[services.api]\ncommand = "serve {meta.version}"\nreplicas = 2\nmeta.version = "v{replica}"')
    assert [(w.meta, w.app_command(0)) for w in workloads_of(config)] == [
        ({"version": "v1"}, ["serve", "v1"]),
        ({"version": "v2"}, ["serve", "v2"]),
    ]


def test_env_gets_the_address_that_the_sidecar_has_chosen():
    table = '[services.api]\ncommand = "printenv URL"\nupstreams = ["my-db=db"]\n'
    (api,) = workloads_of(parse(table + 'env.URL = "pg://{upstream.my-db}/?port={upstream.my-db.port}"'))
    variables = {**os.environ, **api.env, "MY_DB_ADDR": "127.0.0.1:21003"}
    assert subprocess.check_output(api.app_command(0), env=variables) == b"pg://127.0.0.1:21003/?port=21003\n"


def test_a_placeholder_must_name_an_upstream():
    config = parse('[services.api]\ncommand = "serve"\nupstreams = ["db"]\nenv.URL = "{upstream.bd}"')
    with pytest.raises(UserFacingError, match=r"env\.URL: \{upstream\.bd\} names no upstream: .*\{upstream\.db\}"):
        workloads_of(config)


def test_a_teardown_interrupts_the_proxies_without_an_app_and_shared_ones_last():
    config = parse("""
[services.db]
command = "postgres"
stop_signal = "SIGQUIT"
[services.api]
command = "serve"
shared_proxy = true
node = "client-1"
[services.user]
shared_proxy = true
node = "client-2"
[services.web]
upstreams = ["api"]
""")
    assert teardown_steps(workloads_of(config)) == [
        {"db-1": "SIGQUIT", "api-1": "SIGTERM", "user-1": "SIGINT", "web-1": "SIGINT"},
        {"proxy@client-1": "SIGINT", "proxy@client-2": "SIGINT"},
    ]


def test_a_replica_placeholder_outside_meta_stays_with_a_warning(tmp_path, capsys):
    file = tmp_path / "cluster.toml"
    file.write_text(f"""{NODES}
[services.db]
command = "serve {{replica}}"
meta = {{ number = "{{replica}}" }}
env = {{ DATA = "store-{{replica}}", OWN = "{{meta.number}}" }}
[services.api]
meta = {{ number = "{{replica}}" }}
""")
    adopt(Layout(tmp_path / "data"), file)
    (warning,) = capsys.readouterr().err.splitlines()
    assert "services.db: {replica} is not replaced in command, env.DATA" in warning
    assert "{meta.number}" in warning
    assert workloads_of(load_config(file))[0].env == {"DATA": "store-{replica}", "OWN": "1"}


@pytest.mark.parametrize(
    ("plan", "table", "address"),
    [
        (Plan(1, 2, 1000), "", "127.0.0.1:9510"),
        (Plan(1, 2), "", None),
        (Plan(1, 2, 1000, ipv6=True), "", None),
        (Plan(1, 2, 1000), "transparent = true", None),
        (Plan(1, 2, 1000), 'env = { LICTOR_CLUSTER_DIR = "other" }', None),
    ],
)
def test_an_app_gets_its_agents_address_only_where_it_needs_it(plan, table, address):
    text = f'{plan.toml()}[services.api]\ncommand = "serve"\nnode = "client-2"\n{table}'
    config = parse_config(text, Path("/srv/cluster.toml"))
    (workload,) = workloads_of(config)
    assert agent_variables(workload, config) == ({"CONSUL_HTTP_ADDR": address} if address else {})
