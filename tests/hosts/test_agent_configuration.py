"""A client agent whose server list and address change, both while it runs and while it is stopped."""

import signal

from tests.hosts.cluster import host_cluster, wait_until


def test_an_agent_remembers_learned_servers_and_reloads_its_address() -> None:
    with host_cluster(servers=3, clients=1) as cluster:
        host = cluster.hosts["client-1"]
        file = host.directory / "cluster.toml"
        everything = file.read_text()
        # Of the servers this agent's file has the first alone.
        first, rest = everything.split("[nodes.server-2]")
        file.write_text(f"{first}[nodes.client-1]{rest.partition('[nodes.client-1]')[2]}")
        cluster.start()
        cluster.wait_ready()
        learned = host.directory / "data" / "client-1" / "servers.json"
        wait_until(lambda: learned.is_file() and cluster.hosts["server-2"].address in learned.read_text())

        cluster.stop("client-1")
        cluster.stop("server-1", signal.SIGKILL)
        cluster.start("client-1")
        cluster.wait_ready("client-1")

        old = host.address
        new = host.change_address()
        file.write_text(file.read_text().replace(old, new))
        cluster.send_signal("client-1", signal.SIGHUP)
        wait_until(lambda: f'"Address":"{new}"' in cluster.get("server-2", "/v1/catalog/node/client-1"))

        file.write_text(file.read_text() + 'zone = "north"\ndns_port = 0\n')
        said = cluster.lictor("client-1", "reload").stdout
        assert "Changed: nodes.client-1.zone\n" in said
        assert "need a restart of the agent: nodes.client-1.dns_port\n" in said
        file.write_text("[cluster")
        assert "not valid TOML" in cluster.lictor("client-1", "reload", check=False).stderr
