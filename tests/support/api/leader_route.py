"""Stand-ins for a replica and its peers."""

from collections.abc import Callable

from node.errors import Unreachable
from raftstate.raft.membership import Member


class FakeReplica:
    """A server that leads or knows who does."""

    def __init__(self, leader: str | None, *, me: str = "s1") -> None:
        self.id, self.leader, self.failure, self.wait_reason = me, leader, None, ""
        self._callbacks: list[Callable[[str | None], None]] = []

    @property
    def is_leader(self) -> bool:
        return self.leader == self.id

    def on_leader(self, callback: Callable[[str | None], None]) -> None:
        self._callbacks.append(callback)

    def elect(self, leader: str | None) -> None:
        self.leader = leader
        for callback in self._callbacks:
            callback(leader)

    def members(self) -> tuple[Member, ...]:
        return tuple(Member(name, f"127.0.0.1:{port}") for name, port in (("s1", 1), ("s2", 2), ("s3", 3)))


class FakePeers:
    def __init__(self) -> None:
        self.asked: list[str] = []
        self.kept: list[str] = []
        self.unreachable: set[str] = set()

    async def get(self, node: str, address: str) -> str:
        self.asked.append(node)
        if node in self.unreachable:
            raise Unreachable(f"{node} is down")
        return node

    def drop_all_but(self, node: str) -> None:
        self.kept.append(node)
