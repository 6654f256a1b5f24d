"""Test the method of the comparisons: compare Lictor with itself, and with a copy that needs 10% more CPU.

    python -m benchmarks.control_plane.calibration [--limit 40]

Each copy is a cluster of `benchmarks.control_plane.everyday`, with one client that sends its mix of requests.
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks.control_plane import everyday
from benchmarks.support import results, turns

WASTED = {"Lictor": 0.0, "same": 0.0, "slower": 0.1}
PROGRAM = """#!{python}
import runpy, signal, time

wasted_s = 0.0

def waste(*_):
    global wasted_s
    started_s = time.thread_time()
    owed_s = {share} * (time.process_time() - wasted_s) - wasted_s
    while time.thread_time() < started_s + owed_s:
        pass
    wasted_s += time.thread_time() - started_s
    signal.setitimer(signal.ITIMER_REAL, 0.05)

signal.signal(signal.SIGALRM, waste)
waste()
runpy.run_module("cli", run_name="__main__")
"""
"""Runs ``lictor``, and spins for a share of the CPU time that it uses."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    results.add_option(parser)
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        sides = {}
        for name, share in WASTED.items():
            program = directory / name
            program.write_text(PROGRAM.format(python=sys.executable, share=share))
            program.chmod(0o755)
            application = everyday.start(stack, name, str(program))
            application.site.attach_agent(str(program), to_leader=False, calls_leader=True)
            sides[name] = application.side(stack, "mixed", 1)
        row = turns.compare("mixed:1", sides, [("same", "Lictor"), ("slower", "Lictor")], options.limit)
    results.save(options.result, {"mixed:1": row})


if __name__ == "__main__":
    main()
