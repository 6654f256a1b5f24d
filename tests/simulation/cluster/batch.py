"""Runs many command lines of the simulation, but imports Lictor only once, which takes as long as a short history.

Each line of standard input has a planted bug or ``-``, and the arguments. Each line of output is a JSON array of the
exit code and the command's output.
"""

import io
import json
import os
import sys
import traceback
from contextlib import redirect_stdout
from functools import partial

from tests.simulation.cluster import planted, program
from tests.simulation.cluster.__main__ import fix_environment, parse_arguments, scratch_directory
from tests.simulation.cluster.search import run


def _respond(scratch: str, bug: str, *arguments: str) -> None:
    output = io.StringIO()
    try:
        if bug != "-":
            getattr(planted, bug)()
        args = parse_arguments(arguments)
        with redirect_stdout(output):
            code = args.command(args, partial(run, scratch=scratch))
    except BaseException:  # noqa: BLE001 - the caller waits for a response
        code = 2
        traceback.print_exc(file=output)
    print(json.dumps([code, output.getvalue()]), flush=True)


def main() -> None:
    fix_environment()
    with scratch_directory() as scratch:
        program.load()
        for line in sys.stdin:
            if not (child := os.fork()):  # a bug stays in its process
                _respond(scratch, *line.split())
                os._exit(0)
            os.waitpid(child, 0)


if __name__ == "__main__":
    main()
