"""The ports that upstreams keep when their sidecar is registered again."""

from msgspec.structs import replace

from node.config.definitions.proxy import ProxyDefinition, UpstreamDefinition


def test_two_upstreams_of_one_service_keep_their_own_ports() -> None:
    local = UpstreamDefinition("api", local_bind_port=21000)
    remote = UpstreamDefinition("api", datacenter="dc2")
    running = ProxyDefinition(upstreams=(local, replace(remote, upstream_name="api-dc2", local_bind_port=21001)))
    repeated = ProxyDefinition(upstreams=(local, remote)).with_ports_of(running)
    assert [upstream.local_bind_port for upstream in repeated.upstreams] == [21000, 21001]
