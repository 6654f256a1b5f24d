"""The line that a sidecar or gateway prints when it is ready. Scripts wait for it, so its marker never changes."""

READY = "is ready"
DETAIL_PREFIX = "  "
"""The prefix of the lines that follow the ready line and list the identity and ports."""


def ready_lines(output: str) -> list[str]:
    """Return the ready line and its detail lines from a process's output; empty if it is not ready yet."""
    lines = output.splitlines()
    first = next((number for number, line in enumerate(lines) if READY in line), None)
    if first is None:
        return []
    details = [line for line in lines[first:] if line.startswith(DETAIL_PREFIX)]
    return [lines[first], *details]
