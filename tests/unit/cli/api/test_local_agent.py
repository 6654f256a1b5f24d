"""Which cause a host's files give for an agent that does not respond."""

import pytest

from cli.api.local_agent import explain_host
from node.host.directory import Author, HostDirectory
from node.host.process_state.status import AGENT, ProcessStatus
from node.observability.diagnosis.catalog import processes as codes

RUNNING = ProcessStatus(AGENT)
FAILED = ProcessStatus(AGENT, is_running=False, start_failed=True, error="the port is in use")


@pytest.fixture
def host(tmp_path):
    return HostDirectory(tmp_path)


def set_up(host, text):
    host.api_address.parent.mkdir(exist_ok=True)
    host.api_address.touch()
    host.config.write_text(text)


def test_a_host_without_a_setup_has_only_the_agents_records(host):
    assert explain_host(host, None) is None
    assert explain_host(host, RUNNING).code is codes.AGENT_UNRESPONSIVE


def test_an_invalid_file_is_the_cause_unless_the_agent_has_given_one_or_rewrites_it(host):
    set_up(host, "not = toml = at all")
    assert explain_host(host, None).code is codes.CONFIGURATION_INVALID
    assert explain_host(host, RUNNING).code is codes.AGENT_UNRESPONSIVE
    assert explain_host(host, FAILED).code is codes.START_FAILED
    set_up(host, f"{Author.TRANSLATION}\nnot = toml = at all")
    assert explain_host(host, None).code is codes.PROCESS_STOPPED


def test_an_interrupted_setup_is_the_cause_unless_the_agent_has_given_one(host):
    host.config.write_text(Author.TRANSLATION)
    host.unfinished_setup.write_text("join")
    assert explain_host(host, None).code is codes.SETUP_UNFINISHED
    assert explain_host(host, FAILED).code is codes.START_FAILED
