"""Tells Docker's own errors from the warnings of a command in a container. ``docker exec`` exits with 1 for both.

Source: ``CheckDocker`` in Consul, for which every error of the engine is critical.
"""

from collections.abc import Sequence

from node.host.process_group import run_in_group

_ENGINE_ERRORS = ("Error response from daemon:", "error during connect:", "unable to upgrade to tcp")


async def has_failed_to_run(args: Sequence[str], output: str, timeout_s: float) -> bool:
    """Whether a command that has exited with 1 is ``docker exec CONTAINER …``, and did not reach its container."""
    if tuple(args[:2]) != ("docker", "exec") or len(args) < 4 or args[2].startswith("-"):
        return False
    if any(line.startswith(_ENGINE_ERRORS) for line in output.splitlines()):
        return True
    state = bytearray()
    inspect = ("docker", "container", "inspect", "--format", "{{.State.Running}}", args[2])
    await run_in_group(inspect, timeout_s, on_output=state.extend, with_stderr=True)
    return b"true" not in state.splitlines()
