"""The API client of a command that may run at boot, before the agent has started."""

import math

from cli.api.client import Api
from cli.terminal.flags import Args
from node.processes.sidecar.startup import RetryingApi


def retrying_api(args: Args, default_wait_s: float = math.inf) -> RetryingApi:
    """Return a client that retries for the ``-wait`` time, by default indefinitely."""
    return RetryingApi.around(Api.of(args), args.seconds("wait", default_wait_s))
