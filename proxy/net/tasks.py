"""Background tasks: all are started here, so that none is garbage-collected and no failure goes unnoticed."""

import asyncio
import logging
from collections.abc import Coroutine
from functools import cached_property
from typing import Any

from proxy.net.jobs import Job, Supervisor, Work


class Tasks:
    """Running tasks of one owner: references are kept, failures are logged, :meth:`close` cancels them."""

    log = logging.getLogger("lictor.proxy")

    def __init__(self, name: str) -> None:
        self._name = name
        self._live: set[asyncio.Task[Any]] = set()
        self.failures = 0
        """Tasks that ended with an exception; each is a bug."""

    def __len__(self) -> int:
        return len(self._live)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run one-off ``work`` in the background. If it raises, that is only logged."""
        task = asyncio.get_running_loop().create_task(work)
        self._live.add(task)
        task.add_done_callback(self._done)
        return task

    @cached_property
    def jobs(self) -> Supervisor:
        """The supervisor of this owner's jobs."""
        return Supervisor(self.log)

    def start_job(self, job: Job, work: Work) -> asyncio.Task[None]:
        """Run a job under supervision, until it returns or is cancelled."""
        return self.spawn(self.jobs.run(job, work))

    def _done(self, task: asyncio.Task[Any]) -> None:
        self._live.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.failures += 1
            self.log.error("%s: a background task failed: %r", self._name, error, exc_info=error)

    async def close(self) -> None:
        """Cancel the running tasks and wait for them."""
        live = [task for task in self._live if task is not asyncio.current_task()]
        for task in live:
            task.cancel()
        await asyncio.gather(*live, return_exceptions=True)
