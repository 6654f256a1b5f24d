"""Pass frames between two new TAP interfaces after a fixed delay, like netem, which many kernels lack.

    python delay_line.py NEAR FAR DELAY_MS

It prints a line once the interfaces exist. The interfaces use segmentation offload, as network cards do, so that the
delay does not grow with the number of packets in a response.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TAP, IFF_NO_PI, IFF_VNET_HDR = 0x2, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4, TUN_F_TSO6 = 0x1, 0x2, 0x4
FRAME_BYTES_MAX = 128 * 1024


def create_tap(name: str) -> int:
    """Create an interface. Return the descriptor that reads and writes its frames."""
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR))
    fcntl.ioctl(descriptor, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6)
    return descriptor


def forward(near: int, far: int, delay_s: float) -> None:
    """Forward frames in both directions until this process is killed."""
    in_transit: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait_s = max(in_transit[0][0] - time.monotonic(), 0.0) if in_transit else None
        for source in select.select((near, far), (), (), wait_s)[0]:
            due_at, destination = time.monotonic() + delay_s, far if source == near else near
            in_transit.append((due_at, destination, os.read(source, FRAME_BYTES_MAX)))
        while in_transit and in_transit[0][0] <= time.monotonic():
            try:
                os.write(*in_transit.popleft()[1:])
            except OSError:
                pass  # the interface is down, so the frame is lost


if __name__ == "__main__":
    taps = create_tap(sys.argv[1]), create_tap(sys.argv[2])
    print("ready", flush=True)
    forward(*taps, float(sys.argv[3]) / 1000)
