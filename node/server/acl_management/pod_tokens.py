"""Deletes the ACL tokens of Kubernetes pods that no longer exist. The leader deletes those of removed nodes."""

from collections.abc import Awaitable, Callable

from node.backend.interface import Applied
from node.backend.protocol.host_rpcs import ReleasePods
from raftstate.state.commands import DeleteToken
from raftstate.state.store import Store


async def release_pods(
    store: Callable[[], Store], apply: Callable[[DeleteToken], Awaitable[Applied]], request: ReleasePods
) -> list[str]:
    """Delete the tokens of pods on the calling node, and return the UIDs of its other pods that have tokens."""
    pods = {id: row.pod.uid for id, row in store().tokens.rows.items() if row.pod and row.pod.node == request.node}
    for accessor_id, uid in pods.items():
        if uid in request.gone:
            (await apply(DeleteToken(accessor_id))).unwrap()
    return sorted(set(pods.values()) - set(request.gone))
