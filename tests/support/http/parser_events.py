"""Records what the HTTP/1.1 parser reports, for input that is split anywhere."""

from itertools import pairwise

from proxy.net.channel import Channel, Data


class Recorder:
    """The outside of a channel, in memory."""

    def __init__(self) -> None:
        self.peer: Channel = self
        self.sent = bytearray()
        self.ended = self.aborted = False
        self.paused = False

    def write(self, data: Data) -> None:
        assert not self.ended, "written after the end"
        if not self.aborted:
            self.sent += data

    def write_eof(self) -> None:
        self.ended = True

    def abort(self, error: Exception | None = None) -> None:
        self.aborted = True

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False


def split(data: bytes, cuts: list[int]) -> list[bytes]:
    places = sorted({cut % (len(data) + 1) for cut in cuts} | {0, len(data)})
    return [data[a:b] for a, b in pairwise(places) if a < b]
