"""An event loop beside the test's thread."""

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any

_CLOSE_TIMEOUT_S = 10.0


class BackgroundLoop:
    """Its thread starts on first use."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._started: Future[asyncio.AbstractEventLoop] = Future()
        self._closing = asyncio.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)

    async def _serve(self) -> None:
        self._started.set_result(asyncio.get_running_loop())
        await self._closing.wait()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine, and wait for its result. Any other thread may call this."""
        with self._lock:
            if self._thread.ident is None:
                self._thread.start()
        return asyncio.run_coroutine_threadsafe(coroutine, self._started.result()).result()

    def close(self) -> None:
        """Cancel its tasks. Idempotent."""
        if self._thread.is_alive():
            self._started.result().call_soon_threadsafe(self._closing.set)
            self._thread.join(_CLOSE_TIMEOUT_S)
