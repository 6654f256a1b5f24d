"""What the subjects of a server or an agent start, run and stop."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from node.tasks import Tasks
from proxy.net.jobs import Job, Work

Step = Callable[[], Awaitable[None]]
Start = Callable[[], Awaitable[None] | None]


class Lifecycle:
    """Parts start in the order in which they were added. The jobs start last, and stop first."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._parts: list[tuple[Start | None, Step | None]] = []
        self._jobs: dict[Job, Work] = {}
        self._cleanups = AsyncExitStack()

    def add_part(self, *, start: Start | None = None, stop: Step | None = None) -> None:
        """Add a part. On a server, it runs only while Raft does. ``stop`` also runs if ``start`` has failed."""
        self._parts.append((start, stop))

    def add_job(self, job: Job, work: Work) -> None:
        """Add a background job."""
        self._jobs[job] = work

    def add_cleanup(self, cleanup: Step) -> None:
        """Add a step that runs after Raft has stopped."""
        self._cleanups.push_async_callback(cleanup)

    async def start(self, started: AsyncExitStack) -> None:
        """Start the parts and the jobs. Closing ``started`` stops them."""
        for start, stop in self._parts:
            if stop is not None:
                started.push_async_callback(stop)
            starting = start() if start is not None else None
            if starting is not None:
                await starting
        tasks = Tasks(self._name)
        started.push_async_callback(tasks.close)
        for job, work in self._jobs.items():
            tasks.start_job(job, work)

    async def clean_up(self) -> None:
        """Run the cleanups, in reverse order."""
        await self._cleanups.aclose()
