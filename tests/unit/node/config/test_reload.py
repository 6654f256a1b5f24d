"""Which changes to ``cluster.toml`` a running node applies on reload."""

from pathlib import Path

import pytest

from node.config.file import parse_config
from node.config.reload import Changes, reloaded
from node.config.settings import ClusterConfig
from node.errors import ConfigErrors

NOTHING = Changes((), ())


def configuration(*, cluster: str = "", server: str = "", client: str = "", more: str = "") -> ClusterConfig:
    text = (
        f'[cluster]\n{cluster}\n[nodes.s]\nrole = "server"\nhttp_port = 8520\ndns_port = 8620\n'
        f'external_checks = "on"\n{server}\n[nodes.c]\nrole = "client"\nexternal_checks = "on"\n{client}\n{more}'
    )
    return parse_config(text, Path("/etc/lictor/cluster.toml"))


def test_an_unchanged_file_changes_nothing() -> None:
    running = configuration(cluster='log_level = "debug"', client='zone = "a"')
    assert reloaded(running, configuration(cluster='log_level = "debug"', client='zone = "a"'), "c") == (
        running,
        NOTHING,
    )


def test_a_client_reloads_its_address_zone_metadata_and_server_addresses() -> None:
    read = configuration(
        cluster='log_level = "debug"',
        server='advertise_address = "192.0.2.9"',
        client='advertise_address = "192.0.2.5"\nzone = "b"\nmeta = {rack = "7"}',
    )
    after, changes = reloaded(configuration(), read, "c")
    assert changes == Changes(
        applied=(
            "cluster.log_level",
            "nodes.c.advertise_address",
            "nodes.c.meta",
            "nodes.c.zone",
            "nodes.s.advertise_address",
        ),
        need_restart=(),
    )
    assert after == read
    assert reloaded(after, read, "c")[1] == NOTHING


def test_dns_settings_are_reloaded() -> None:
    after, changes = reloaded(configuration(), configuration(more="[dns]\nonly_passing = true"), "s")
    assert after.dns.only_passing
    assert changes == Changes(("dns.only_passing",), ())


def test_settings_that_need_a_restart_are_unchanged_and_reported_each_time() -> None:
    running = configuration()
    read = configuration(
        cluster='leaf_ttl = "24h"', client="http_port = 8580\ndns_port = 0", more='[raft]\nheartbeat = "70ms"'
    )
    after, changes = reloaded(running, read, "c")
    assert after == running
    assert changes.applied == ()
    assert changes.need_restart == (
        "cluster.leaf_ttl",
        "nodes.c.dns_port",
        "nodes.c.grpc_port",
        "nodes.c.http_port",
        "raft.heartbeat",
    )
    assert reloaded(after, read, "c")[1] == changes


def test_a_servers_new_address_needs_a_restart() -> None:
    changes = reloaded(configuration(), configuration(server='advertise_address = "192.0.2.9"'), "s")[1]
    assert changes == Changes((), ("nodes.s.advertise_address",))


def test_another_client_ca_applies_at_once_but_turning_verification_on_or_off_needs_a_restart() -> None:
    https = 'https_port = 8501\nhttps_cert_file = "a.pem"\nhttps_key_file = "a.key"\n'
    without = configuration(client=https)
    first, second = (configuration(client=f'{https}https_client_ca_file = "{name}"') for name in "ab")
    key = "nodes.c.https_client_ca_file"
    assert reloaded(first, second, "c") == (second, Changes((key,), ()))
    assert reloaded(first, without, "c") == (first, Changes((), (key,)))
    assert reloaded(without, first, "c") == (without, Changes((), (key,)))


def test_a_listener_that_is_removed_keeps_its_files_until_the_restart() -> None:
    running = configuration(
        client='https_port = 8501\nhttps_cert_file = "a.pem"\nhttps_key_file = "a.key"\nhttps_client_ca_file = "ca"'
    )
    after, changes = reloaded(running, configuration(), "c")
    assert (after, changes.applied) == (running, ())


def test_other_clients_do_not_matter() -> None:
    more = '[nodes.d]\nrole = "client"\nhttp_port = 8510\ndns_port = 8610'
    for name in ("s", "c"):
        assert reloaded(configuration(), configuration(more=more), name)[1] == NOTHING


def test_a_file_without_the_node_is_refused() -> None:
    with pytest.raises(ConfigErrors, match="not in this file"):
        reloaded(configuration(), parse_config('[nodes.s]\nrole = "server"', Path("/etc/x.toml")), "c")
