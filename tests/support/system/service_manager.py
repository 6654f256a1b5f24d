#!/usr/bin/python3
"""Stand-in for systemd around one service: it speaks the same protocol (sd_notify(3), sd_listen_fds(3)).

    service_manager.py STATE SPEC

SPEC is a JSON file, {"command": […], "environment": {…}}, read at each start. The command runs as a service of
Type=notify with Restart=always and a file descriptor store. SIGUSR2 is passed to the main process (reload), SIGUSR1
restarts the service, SIGTERM stops it. Each time the service is ready, the id of its main process is appended to the
file STATE. This needs nothing but Python, so that it runs on any machine.
"""

import ctypes
import fcntl
import json
import os
import select
import signal
import socket
import sys
import tempfile
import time

PR_SET_CHILD_SUBREAPER = 36
STOP_S = 30.0
"""TimeoutStopSec of our units."""


def descendants(pid):
    """Return all descendants of a process, as a service's control group would contain them."""
    try:
        with open(f"/proc/{pid}/task/{pid}/children") as file:
            children = [int(word) for word in file.read().split()]
    except FileNotFoundError:
        return []
    return [one for child in children for one in (child, *descendants(child))]


class Service:
    def __init__(self, state, spec):
        self.state, self.spec = state, spec
        self.main = 0
        self.store = []
        """(name, descriptor)"""
        self.wanted = "run"
        self.kill_at = 0.0
        self.path = os.path.join(tempfile.mkdtemp(prefix="service-"), "notify")
        self.notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notify.bind(self.path)
        self.notify.setblocking(False)

    def start(self):
        self.wanted = "run"
        self.main = os.fork()
        if self.main:
            return
        moved = [fcntl.fcntl(fd, fcntl.F_DUPFD, 500) for _, fd in self.store]
        for number, fd in enumerate(moved):
            os.dup2(fd, 3 + number)
        os.closerange(3 + len(moved), 1000)
        with open(self.spec) as file:
            spec = json.load(file)
        environment = {**spec["environment"], "NOTIFY_SOCKET": self.path}
        if moved:
            names = ":".join(name for name, _ in self.store)
            environment |= {"LISTEN_FDS": str(len(moved)), "LISTEN_PID": str(os.getpid()), "LISTEN_FDNAMES": names}
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, signal.SIG_DFL)
        os.execvpe(spec["command"][0], spec["command"], environment)

    def read(self):
        while True:
            try:
                data, fds, _, _ = socket.recv_fds(self.notify, 4096, 16)
            except BlockingIOError:
                return
            fields = dict(line.partition("=")[::2] for line in data.decode().splitlines())
            if "MAINPID" in fields:
                self.main = int(fields["MAINPID"])
            name = fields.get("FDNAME", "stored")
            if fields.get("FDSTOREREMOVE") == "1":
                for one in [one for one in self.store if one[0] == name]:
                    self.store.remove(one)
                    os.close(one[1])
            for fd in fds:
                inode = os.fstat(fd).st_ino
                if fields.get("FDSTORE") == "1" and all(os.fstat(other).st_ino != inode for _, other in self.store):
                    self.store.append((name, fd))
                else:
                    os.close(fd)
            if fields.get("READY") == "1":
                with open(self.state, "a") as file:
                    file.write(f"{self.main}\n")

    def end(self, wanted):
        """Terminate all processes, after which the service is stopped or restarted."""
        self.wanted, self.kill_at = wanted, time.monotonic() + STOP_S
        self.kill(signal.SIGTERM)

    def kill(self, number):
        for pid in descendants(os.getpid()):
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                pass

    def reap(self):
        """Reap exited processes; return whether any are still running."""
        while True:
            try:
                pid, _ = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return False
            if pid == 0:
                return True
            if pid == self.main and self.wanted == "run":
                self.end("start")

    def run(self):
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        woken, wake = os.pipe()
        os.set_blocking(wake, False)
        os.set_blocking(woken, False)
        signal.set_wakeup_fd(wake)
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD):
            signal.signal(number, lambda *_: None)
        self.start()
        while True:
            select.select([self.notify, woken], [], [], 0.5)
            self.read()
            try:
                numbers = os.read(woken, 100)
            except BlockingIOError:
                numbers = b""
            for number in numbers:
                if number == signal.SIGTERM:
                    self.end("stop")
                elif number == signal.SIGUSR1:
                    self.end("start")
                elif number == signal.SIGUSR2 and self.main:
                    os.kill(self.main, signal.SIGUSR2)
            if not self.reap():
                if self.wanted == "stop":
                    return
                self.start()
            elif self.wanted != "run" and time.monotonic() > self.kill_at:
                self.kill(signal.SIGKILL)


if __name__ == "__main__":
    Service(*sys.argv[1:]).run()
