"""Replaces the standard library's access to the operating system. Import the programs to simulate afterwards."""

import _ssl
import asyncio
import builtins
import ctypes
import errno
import fcntl
import io
import logging
import os
import resource
import select
import selectors
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import psutil

from tests.simulation.system import determinism, disk, sockets, threads
from tests.simulation.system.kernel import FIRST_DESCRIPTOR, KERNEL, monotonic, os_error, sleep, wall_clock
from tests.simulation.system.sockets import endpoint_of

X509_V_FLAG_NO_CHECK_TIME = 0x200000


def install() -> None:
    determinism.install()
    _install_clocks()
    _install_openssl_clock()
    _install_network()
    _install_descriptors()
    _install_threads()
    _install_disk()
    _install_processes()
    _install_signals()
    _hide_real_machine()
    logging.Logger.callHandlers = _log


def _unsupported(*args: object, **kwargs: object) -> None:
    raise os_error(errno.ENOSYS)


def _install_clocks() -> None:
    time.time = wall_clock
    time.time_ns = lambda: int(wall_clock() * 1e9)
    time.monotonic = monotonic
    time.monotonic_ns = lambda: int(monotonic() * 1e9)
    time.perf_counter = monotonic
    time.thread_time = monotonic
    time.clock_gettime = lambda clock: monotonic()
    time.process_time = lambda: 0.0
    time.sleep = sleep
    asyncio.BaseEventLoop.time = staticmethod(monotonic)  # saves a call in the most frequent operation


def _install_openssl_clock() -> None:
    """Make OpenSSL check the dates of certificates against the machine's clock, for which `ssl` has no option."""
    openssl = ctypes.CDLL(getattr(_ssl, "__file__", None))
    openssl.SSL_CTX_get0_param.restype = ctypes.c_void_p
    openssl.X509_VERIFY_PARAM_set_time.argtypes = (ctypes.c_void_p, ctypes.c_long)
    real_wrap_bio = ssl.SSLContext.wrap_bio

    def wrap_bio(context: ssl.SSLContext, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        pointer = ctypes.c_void_p.from_address(id(context) + object.__basicsize__)  # the object's first field
        if not context.verify_flags & X509_V_FLAG_NO_CHECK_TIME:  # a time would take precedence over this flag
            openssl.X509_VERIFY_PARAM_set_time(openssl.SSL_CTX_get0_param(pointer), int(wall_clock()))
        return real_wrap_bio(context, *args, **kwargs)

    ssl.SSLContext.wrap_bio = wrap_bio


def _install_network() -> None:
    socket.socket = sockets.Socket
    socket.SocketType = sockets.Socket
    socket.socketpair = sockets.socketpair
    socket.getaddrinfo = sockets.getaddrinfo
    socket.gethostname = lambda: KERNEL.machine.name
    socket.if_nameindex = lambda: [(1, "lo"), (2, "eth0")]
    psutil.net_if_addrs = _interfaces
    psutil.net_if_stats = dict
    psutil.net_connections = lambda kind: []
    select.epoll = sockets.Epoll
    select.poll = sockets.Poll
    selectors.EpollSelector._selector_cls = sockets.Epoll
    sys.modules["uvloop"] = None  # it makes its system calls in C; without it, programs use asyncio's loop
    asyncio.sslproto.SSLProtocol.max_size = 32 * 1024  # without a garbage collector, these buffers add up


def _interfaces() -> dict[str, list[SimpleNamespace]]:
    addresses = {"lo": "127.0.0.1", "eth0": KERNEL.machine.address}
    return {
        name: [SimpleNamespace(family=socket.AF_INET, address=address, netmask="255.0.0.0")]
        for name, address in addresses.items()
    }


def _for_sockets(real: Callable[..., Any], simulated: Callable[..., Any]) -> Callable[..., Any]:
    def call(descriptor: int, *args: Any) -> Any:
        function = real if descriptor < FIRST_DESCRIPTOR else simulated
        return function(descriptor, *args)

    return call


def _install_descriptors() -> None:
    os.read = _for_sockets(os.read, lambda number, size: endpoint_of(number).read(size))
    os.write = _for_sockets(os.write, lambda number, data: endpoint_of(number).write(data))
    os.writev = _for_sockets(os.writev, lambda number, parts: endpoint_of(number).write(b"".join(parts)))
    os.close = _for_sockets(os.close, sockets.close)
    os.fstat = _for_sockets(os.fstat, lambda number: SimpleNamespace(st_dev=0, st_ino=id(endpoint_of(number))))
    os.set_blocking = _for_sockets(os.set_blocking, lambda number, blocking: None)


def _install_threads() -> None:
    threading.Lock = threads.Lock
    threading._allocate_lock = threads.Lock
    threading._time = monotonic
    threading.Thread.start = threads.start
    threading.Thread.join = threads.join
    ThreadPoolExecutor.submit = threads.submit


def _install_disk() -> None:
    os.open = disk.open_file
    os.pwrite = disk.pwrite
    os.posix_fallocate = disk.allocate
    os.fsync = disk.sync
    os.fdatasync = disk.sync
    shutil.disk_usage = disk.usage
    fcntl.flock = lambda file, operation: None  # a killed process's files stay open, and would keep their locks


class _ProcessInfo:
    def __init__(self, pid: int) -> None:
        if not any(process.pid == pid for process in KERNEL.machine.processes):
            raise psutil.NoSuchProcess(pid)

    def status(self) -> str:
        return psutil.STATUS_RUNNING


def _install_processes() -> None:
    os.getpid = lambda: KERNEL.process.pid if KERNEL.processes else 1
    os.kill = _unsupported
    subprocess.Popen._execute_child = _unsupported
    psutil.Process = _ProcessInfo


def _install_signals() -> None:
    def set_handler(number: int, handler: Any) -> Any:
        KERNEL.process.signal_handlers.pop(number, None)
        if callable(handler):
            KERNEL.process.signal_handlers[number] = lambda: handler(number, None)
        return signal.SIG_DFL

    def set_loop_handler(loop: asyncio.AbstractEventLoop, number: int, *call: Any) -> None:
        KERNEL.process.signal_handlers[number] = lambda: loop.is_closed() or loop.call_soon_threadsafe(*call)

    signal.signal = set_handler
    signal.getsignal = lambda number: signal.SIG_DFL
    asyncio.SelectorEventLoop.add_signal_handler = set_loop_handler


def _hide_real_machine() -> None:
    real_open = io.open
    real_exists = os.path.exists

    def is_hidden(path: object) -> bool:
        return str(path).startswith(("/proc/", "/sys/", "/etc/")) and not str(path).startswith("/proc/self/fd/")

    def open_file(path: Any, *args: Any, **kwargs: Any) -> Any:
        if is_hidden(path):
            raise os_error(errno.ENOENT)
        return real_open(path, *args, **kwargs)

    io.open = open_file
    builtins.open = open_file
    os.path.exists = lambda path: not is_hidden(path) and real_exists(path)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(FIRST_DESCRIPTOR, files_max), files_max))
    resource.getrlimit = lambda kind: (65536, 65536)
    resource.setrlimit = lambda kind, limits: None
    resource.getrusage = lambda who: resource.struct_rusage([0] * 16)


def _log(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Add a line to the history. An error with a traceback is an exception that its program did not expect."""
    KERNEL.record(f"{record.levelname.lower()}: {record.getMessage()}")
    if record.levelno < logging.ERROR or not record.exc_info or KERNEL.process.is_giving_up:
        return
    if not _is_injected(record.exc_info[1]):
        KERNEL.on_crash("".join(traceback.format_exception(record.exc_info[1])))
    KERNEL.process.is_giving_up = record.levelno == logging.CRITICAL


def _is_injected(error: BaseException | None) -> bool:
    if error is None:
        return False
    return getattr(error, "errno", 0) == errno.ENOSPC or _is_injected(error.__cause__ or error.__context__)
