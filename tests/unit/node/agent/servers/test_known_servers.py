"""Which servers a client agent dials, and what it remembers of them."""

from pathlib import Path

from node.agent.servers.known_servers import KnownServers
from node.backend.protocol.lineage import KnownLineage

CONFIGURED = {"a": "192.0.2.1:8300", "b": "192.0.2.2:8300"}


def test_learned_servers_survive_a_restart_and_are_tried_before_those_of_the_configuration(tmp_path: Path) -> None:
    path = tmp_path / "servers.json"
    known = KnownServers(CONFIGURED, path)
    assert known.candidates() == list(CONFIGURED.items())
    learned = {"b": "192.0.2.2:8300", "c": "192.0.2.3:8300"}
    assert known.learn(learned, KnownLineage())
    assert not known.learn(dict(learned), KnownLineage())
    assert not known.learn({}, KnownLineage())
    known.save()

    again = KnownServers(CONFIGURED, path)
    assert again.current() == learned
    assert again.candidates() == [*learned.items(), ("a", "192.0.2.1:8300")]


def test_a_damaged_file_falls_back_to_the_configured_servers(tmp_path: Path) -> None:
    path = tmp_path / "servers.json"
    path.write_text("{torn")
    assert KnownServers(CONFIGURED, path).current() == CONFIGURED


def test_the_cluster_is_remembered_with_the_identity_and_for_an_older_release(tmp_path: Path) -> None:
    path = tmp_path / "servers.json"
    identity = tmp_path / "lineage.json"
    lineage = KnownLineage(("old", "new/1"), is_guarded=True)
    known = KnownServers(CONFIGURED, path, identity)
    assert known.learn(CONFIGURED, lineage)
    known.save()
    assert KnownServers(CONFIGURED, tmp_path / "empty" / "servers.json", identity).lineage == lineage
    identity.unlink()
    assert KnownServers(CONFIGURED, path, identity).lineage == KnownLineage(("new",))


def test_the_cluster_that_an_older_release_has_followed_since_is_the_agents_own(tmp_path: Path) -> None:
    path = tmp_path / "servers.json"
    identity = tmp_path / "lineage.json"
    lineage = KnownLineage(("first", "recovered"), is_guarded=True)
    known = KnownServers(CONFIGURED, path, identity)
    known.learn(CONFIGURED, lineage)
    known.save()
    assert KnownServers(CONFIGURED, path, identity).lineage == lineage
    (tmp_path / "cluster-id.json").write_text('"first"')
    assert KnownServers(CONFIGURED, path, identity).lineage == KnownLineage(("first",))
