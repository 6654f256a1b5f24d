"""Logs of each feature level, with the digests that a release has computed for them.

    python -m tests.support.state.pinned_logs

adds the logs of each level that the previous release supports and the file lacks. It never changes a stored log.
"""

import lzma
import subprocess
from pathlib import Path

import msgspec

from tests.support.nodes.released import PREVIOUS, command, released
from tests.support.state import replay

FILE = Path(__file__).parents[2] / "data" / "pinned-logs.msgpack.xz"


class PinnedLog(msgspec.Struct, frozen=True):
    name: str
    level: int
    release: str
    """The release that computed the digests."""
    steps: list[replay.Step]
    digests: list[tuple[int, str]]


def load() -> list[PinnedLog]:
    return msgspec.msgpack.decode(lzma.decompress(FILE.read_bytes()), type=list[PinnedLog])


def record(level: int) -> list[PinnedLog]:
    """Generate the logs of a level, and let the previous release replay them."""
    from tests.support.state.level_logs import logs_at

    logs = dict(logs_at(level))
    arguments = command(released(), replay.__file__)
    output = subprocess.check_output(arguments, input=msgspec.msgpack.encode(list(logs.values())))
    results = zip(logs.items(), msgspec.msgpack.decode(output), strict=True)
    return [PinnedLog(name, level, PREVIOUS.version, steps, digests) for (name, steps), digests in results]


def main() -> None:
    pinned = load() if FILE.exists() else []
    for level in sorted(set(range(PREVIOUS.level + 1)) - {log.level for log in pinned}):
        logs = record(level)
        print(f"Level {level}: {len(logs)} logs with {sum(len(log.steps) for log in logs)} steps")
        pinned += logs
    FILE.write_bytes(lzma.compress(msgspec.msgpack.encode(pinned)))


if __name__ == "__main__":
    main()
