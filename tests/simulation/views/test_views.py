"""The views of a simulated cluster agree with the truth, and the check notices when they do not."""

import subprocess
import sys

import pytest

from tests.support.nodes.processes import ROOT


def simulate(arguments):
    command = [sys.executable, "-m", "tests.simulation.views", *arguments.split()]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def test_the_views_agree():
    done = simulate("--start 6 --seeds 2")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_stale_checks_are_caught():
    assert "nodes_page" in simulate("--start 6 --seeds 2 --planted").stdout


@pytest.mark.slow
def test_the_views_agree_once_new_servers_have_copied_the_history():
    done = simulate("--start 460096913 --seeds 1")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("arguments", ["--start 933927488 --seeds 10", "--start 933927508 --seeds 7"])
def test_the_views_agree_about_a_denial_that_a_sidecar_has_missed(arguments):
    done = simulate(arguments)
    assert done.returncode == 0, done.stdout + done.stderr
