"""Where an agent's messages go, and in which format, before and after its configuration is known."""

import logging
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, redirect_stderr
from typing import Any

from cli.errors import EXIT_FAILED, PermanentError, UserFacingError, exit_code_of
from cli.terminal.output import called_as_consul
from node.host.process_state.records import RECORDER
from proxy.logs.formats import use_json
from raftstate.model.values.input_warnings import WarningsTo
lazy from node.errors import ClonedHost, NodeError
lazy from node.host.logs import setup_logging

log = logging.getLogger("lictor.agent")


def log_stream() -> AbstractContextManager[Any]:
    """Log to stdout when run as ``consul``, as Consul does."""
    return redirect_stderr(sys.stdout) if called_as_consul() else nullcontext()


@contextmanager
def json_log(*, enabled: bool) -> Iterator[None]:
    """Print the CLI's notes, warnings and errors as JSON."""
    if not enabled:
        yield
        return
    use_json()
    with log_stream(), WarningsTo(log.warning):
        setup_logging("info", as_json=True)
        try:
            yield
        except (UserFacingError, NodeError) as error:
            log.critical("%s", error)
            RECORDER.end(str(error))
            cause = PermanentError(str(error)) if isinstance(error, ClonedHost) else error
            sys.exit(EXIT_FAILED if isinstance(cause, NodeError) or called_as_consul() else exit_code_of(cause))


def syslog_name(*, from_consul_files: bool = False) -> str:
    """Return the agent's name in syslog. One that has taken Consul's place must match the filters for Consul."""
    return "consul" if from_consul_files or called_as_consul() else "lictor"
