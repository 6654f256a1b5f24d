"""Two ends of a session, joined in memory."""

from proxy.errors import StreamClosed
from proxy.mux.core import OUT_HIGH_BYTES, MuxCore, MuxStream
from proxy.net.channel import Channel, Data


class Side:
    """An app's end of a stream in the model: what it got, whether it takes, whether it was told to pause."""

    def __init__(self) -> None:
        self.peer: Channel = self
        self.stream: MuxStream | None = None
        self.got = bytearray()
        self.ended = False
        self.error: Exception | None = None
        self.paused = False

    def write(self, data: Data) -> None:
        assert not self.ended
        self.got += data

    def write_eof(self) -> None:
        assert not self.ended
        self.ended = True

    def abort(self, error: Exception | None = None) -> None:
        self.error = error

    def pause_reading(self) -> None:
        assert not self.paused
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False

    def stream_accepted(self, stream: MuxStream) -> None:
        pass

    def stream_refused(self, stream: MuxStream, code: int, text: str) -> None:
        self.error = StreamClosed(text)

    def stream_closed(self, stream: MuxStream) -> None:
        pass


class Wire:
    """Two cores, and the bytes on their way."""

    def __init__(self) -> None:
        self.servers: list[Side] = []
        self.client = MuxCore(acceptor=None)
        self.server = MuxCore(acceptor=self._accept)
        self.flying: dict[MuxCore, bytearray] = {self.client: bytearray(), self.server: bytearray()}

    def _accept(self, stream: MuxStream) -> None:
        side = Side()
        side.stream = stream
        stream.peer = side
        self.servers.append(side)
        stream.accept()

    def open(self) -> Side:
        side = Side()
        side.stream = self.client.open("backend", side, side)
        return side

    def flush(self, core: MuxCore) -> None:
        core.pump()
        assert core.out_bytes <= OUT_HIGH_BYTES + 2 * 200_000
        self.flying[core] += b"".join(core.take_output())

    def deliver(self, core: MuxCore, count: int) -> None:
        other = self.server if core is self.client else self.client
        data, self.flying[core] = bytes(self.flying[core][:count]), self.flying[core][count:]
        if data:
            other.receive(data)

    def settle(self) -> None:
        for _ in range(10_000):
            for core in (self.client, self.server):
                core.blocked = False
                self.flush(core)
                self.deliver(core, len(self.flying[core]))
            busy = any(self.flying.values()) or any(core.out or core.waiting for core in (self.client, self.server))
            if not busy:
                return
        raise AssertionError("the two sides never come to rest")
