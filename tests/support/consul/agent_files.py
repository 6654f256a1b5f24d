"""Loads Consul's agent configuration."""

from pathlib import Path
from typing import Any

import pytest

from node.config.consul.agent import ConsulAgent
from node.config.consul.host import Host, Interface
from node.config.consul.merge import merge
from node.config.consul.translate import DEV, translate
from node.config.file import parse_config, read_tables
from node.config.resolve import tables_of
from node.config.settings import ClusterConfig
from node.config.toml_text import toml_of
from node.errors import ConfigErrors

HOST = Host(
    "web-1", [Interface("lo", ("127.0.0.1/8", "::1/128")), Interface("eth0", ("10.0.0.5/16",))], directory="/srv"
)


def agent_of(*files: dict[str, Any], dev: bool = False) -> ConsulAgent:
    return translate(merge([DEV if dev else {}, *files]), HOST, dev=dev)


def loaded(agent: ConsulAgent) -> ClusterConfig:
    """Return the configuration with which the agent starts."""
    tables, file = tables_of(agent.sources(), agent.node), Path("/srv/cluster.toml")
    read = read_tables(tables, file)
    assert read == parse_config(toml_of(tables), file), "its later starts read the text"
    return read


def problems_of(config: dict[str, Any], *, dev: bool = True) -> str:
    with pytest.raises(ConfigErrors) as caught:
        agent_of(config, dev=dev)
    return "\n".join(caught.value.problems)
