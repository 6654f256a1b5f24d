"""Returns freed memory to the kernel. glibc retains it after many small blocks have been freed."""

import ctypes


def release_freed_memory() -> bool:
    """Return freed memory to the kernel; return False when the allocator is not glibc's."""
    try:
        trim = ctypes.CDLL(None).malloc_trim
    except AttributeError, OSError:
        return False
    return bool(trim(0))
