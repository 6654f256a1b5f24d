"""Acts on the parts of a configuration that the command handles for its node: the warnings and the watches."""

import logging

from raftstate.clock import boot_clock
lazy from cli.commands.agent.watches import Watchers, local_api_address, parse_watches
lazy from node.processes.startup.installation import Installation

log = logging.getLogger("lictor.node")


class Watching:
    """Follows one installation."""

    def __init__(self, installation: Installation) -> None:
        self._installation = installation
        self._watchers: Watchers | None = None
        self._started_at = boot_clock()

    def update(self) -> None:
        """Log the configuration's warnings, and replace the running watches with its own."""
        definitions = self._installation.definitions
        if definitions is None:
            if self._watchers is not None:
                self._watchers.replace([])
            return
        for warning in definitions.warnings:
            log.warning("configuration: %s", warning)
        if self._watchers is None:
            local = self._installation.local
            self._watchers = Watchers(
                local_api_address(local.node), self._started_at, logs_output=local.cluster.log.json
            )
        self._watchers.replace(parse_watches(definitions))
