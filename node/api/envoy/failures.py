"""Confines an exception during compilation to the part of an Envoy's configuration that raised it."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

log = logging.getLogger("lictor.xds")


class CompileFailures:
    """The parts that one step of compilation could not build. A part is named after its listener or cluster."""

    def __init__(self, sidecar_id: str) -> None:
        self._sidecar_id = sidecar_id
        self.errors: dict[str, str] = {}
        """By part."""
        self._logged: dict[str, str] = {}

    def restart(self) -> None:
        """Begin the step again. Errors that recur are not logged again."""
        self._logged = self.errors
        self.errors = {}

    @contextmanager
    def isolate(self, part: str) -> Iterator[None]:
        """Record and suppress an exception in the block."""
        try:
            yield
        except Exception as error:  # a bug in one part must not hold up the others, least of all a revocation
            self.errors[part] = type(error).__name__  # its message may quote a secret
            if self._logged.get(part) != self.errors[part]:
                log.exception("cannot compile %a for Envoy of %s; please report this bug", part, self._sidecar_id)
