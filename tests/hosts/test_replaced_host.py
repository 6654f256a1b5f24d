"""A client host that is lost and replaced under its name."""

from tests.hosts.cluster import host_cluster, wait_until


def test_a_new_host_reuses_a_failed_hosts_name_and_the_old_address_is_removed() -> None:
    with host_cluster(servers=1, clients=1) as cluster:
        cluster.start()
        cluster.wait_ready()
        old = cluster.hosts["client-1"].address
        cluster.lictor("client-1", "services", "register", "-name", "web", "-port", "80")
        cluster.lictor("client-1", "services", "register", "-name", "old", "-port", "81")
        assert cluster.addresses("server-1", "web") == {"client-1": old}

        new = cluster.replace("client-1")
        assert new.address != old
        cluster.start("client-1")
        cluster.wait_ready("client-1")
        cluster.lictor("client-1", "services", "register", "-name", "web", "-port", "80")
        wait_until(lambda: cluster.addresses("server-1", "web") == {"client-1": new.address})
        assert cluster.addresses("server-1", "old") == {}
        assert old not in cluster.get("server-1", "/v1/catalog/node/client-1")
