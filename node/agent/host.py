"""What the subjects of an agent's host share. It is to them what `node.server.core` is to a server's."""

from functools import partial

from node.agent.agent import LocalAgent
from node.config.settings import ClusterConfig, NodeConfig
from node.lifecycle import Lifecycle, Step


class Host:
    """The agent is the first part to start, and the last to stop. The settings are those that it has started with."""

    def __init__(
        self, config: ClusterConfig, node: NodeConfig, agent: LocalAgent, load_configuration: Step | None = None
    ) -> None:
        self.config = config
        self.node = node
        self.agent = agent
        self.backend = agent.backend
        self.lifecycle = Lifecycle("host services")
        self.lifecycle.add_part(start=partial(agent.start, load_configuration), stop=agent.stop)
