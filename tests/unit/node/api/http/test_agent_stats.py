"""``/v1/agent/self`` statistics use Consul's names, which scripts rely on."""

from node.api.http.endpoints.agent_stats import raft_stats


def test_raft_stats_include_consuls_names() -> None:
    members = [{"id": "a", "voter": True}, {"id": "b", "voter": True}, {"id": "c", "voter": False}]
    found = {"id": "a", "state": "leader", "last_index": 9, "commit_index": 9, "applied_index": 7, "members": members}
    stats = raft_stats(found)
    assert (stats["state"], stats["num_peers"], stats["last_log_index"], stats["fsm_pending"]) == (
        "Leader",
        "1",
        "9",
        "2",
    )
    assert stats["last_index"] == "9"
    assert all(isinstance(value, str) for value in stats.values())
