"""Settings of glibc's allocator and Python's garbage collector for a relay.

A relay allocates and frees a buffer of up to 256 KiB for each read. By default glibc returns such buffers to the
kernel immediately and fetches zeroed pages for the next read, which takes a third of the CPU of a bulk transfer.
"""

import ctypes
import gc
from functools import cache

# From <malloc.h>.
_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_THRESHOLD = -1, -2, -3
_RETAINED_BYTES = 64 * 1024 * 1024
"""Free memory that the process keeps."""
_PAD_BYTES = 16 * 1024 * 1024
_MMAP_THRESHOLD_BYTES = 8 * 1024 * 1024


def keep_freed_memory() -> bool:
    """Make this process keep freed memory; return False when the allocator is not glibc's. Idempotent."""
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError, OSError:
        return False
    settings = (
        (_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES),
        (_M_TRIM_THRESHOLD, _RETAINED_BYTES),
        (_M_TOP_PAD, _PAD_BYTES),
    )
    return bool(sum(mallopt(name, value) for name, value in settings) == len(settings))


@cache
def tune_collector() -> None:
    """Make the garbage collector run rarely. Open connections consist of many small objects with few cycles.

    Only the first call has an effect, because the objects that exist at that time are never collected.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
