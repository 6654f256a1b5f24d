"""A shared rate limit, and Consul's keys for it."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from node.backend.overload.rate import WINDOW_S, SharedRate
from node.config.consul.host import Host
from node.config.consul.translate import translate
from node.config.file import parse_config
from node.config.settings import ClusterConfig, RequestLimits
from node.config.toml_text import toml_of


def test_a_lone_caller_gets_the_burst_and_then_the_rate() -> None:
    rate = SharedRate(5, 20)
    assert [sum(rate.admits("a", now) for _ in range(100)) for now in (100, 101, 1000)] == [20, 5, 20]


@pytest.mark.parametrize("greedy_callers", [1, 3])
def test_only_greedy_callers_are_rejected(greedy_callers: int) -> None:
    rate = SharedRate(10, 10)
    admitted: Counter[object] = Counter()
    for tick in range(10_000):
        for caller in (*range(greedy_callers), *["modest"] * (tick % 100 == 0)):
            admitted[caller] += rate.admits(caller, tick / 100)
    assert admitted["modest"] == 100
    assert 1000 <= admitted.total() <= 1011


def test_ever_new_callers_cannot_exceed_the_rate() -> None:
    rate = SharedRate(10, 10)
    assert sum(rate.admits(tick, tick / 100) for tick in range(10_000)) <= 1010 + 10 * WINDOW_S


def translated(**config: Any) -> tuple[ClusterConfig, str]:
    host = Host(name="s1", interfaces=(), directory="/srv")
    agent = translate({"server": True, "data_dir": "d", "bind_addr": "127.0.0.1", **config}, host, complete=False)
    tables = {name: agent.tables.get(name, {}) for name in ("raft", "request_limits")}
    text = toml_of(tables | {"nodes": {"s1": {"role": "server"}}})
    return parse_config(text, Path("/srv/cluster.toml")), " ".join(agent.warnings)


def test_consuls_keys() -> None:
    limits = {"request_limits": {"mode": "permissive", "read_rate": 0.5}, "rpc_rate": 7, "rpc_max_burst": 9}
    config, _ = translated(limits=limits, performance={"raft_multiplier": 5})
    assert config.request_limits == RequestLimits("permissive", 0.5, -1, 7, 9)
    assert config.raft.multiplier == 5


@pytest.mark.parametrize(
    ("config", "warning"),
    [
        ({"limits": {"request_limits": {"mode": "on"}}}, "must be disabled, permissive or enforcing"),
        ({"limits": {"request_limits": {"read_rate": 5}}}, "until its mode is"),
        ({"limits": {"request_limits": {"mode": "enforcing"}}, "server": False}, "use limits.rpc_rate"),
        ({"performance": {"raft_multiplier": 99}}, "so 10 is used"),
    ],
)
def test_a_value_that_cannot_apply_gets_a_warning(config: dict[str, Any], warning: str) -> None:
    assert warning in translated(**config)[1]


def test_a_greedy_caller_that_returns_after_idling_is_modest_again() -> None:
    rate = SharedRate(10, 10)
    for _ in range(1000):
        rate.admits("returning", 0)
    now = 10 * WINDOW_S
    for _ in range(1000):
        rate.admits("greedy", now)
    assert (rate.admits("returning", now), rate.admits("greedy", now)) == (True, False)
