"""The environment and the signals that ``lock`` and ``watch`` give their children."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.consul.outputs.agent import Agent, agent
from tests.support.consul.outputs.comparison import Deliberate, Recording, Subject
from tests.support.promises import PATIENCE_S

_PRINT_ENVIRONMENT = "import json, os; print(json.dumps(dict(os.environ)))"


def record(program: Sequence[str], directory: Path) -> Recording:
    with agent(program, directory, {}) as server:
        return {"lock: environment": _added_variables(server, "lock", "-shell=false", "job")}


def _added_variables(server: Agent, *words: str) -> dict[str, str]:
    command = [*server.program, *words, sys.executable, "-c", _PRINT_ENVIRONMENT]
    variables = json.loads(subprocess.check_output(command, env=server.environment, timeout=PATIENCE_S))
    return {name: value for name, value in variables.items() if server.environment.get(name) != value}


def _with_lictor_names(variables: dict[str, str]) -> dict[str, str]:
    return variables | {name.replace("CONSUL_", "LICTOR_"): value for name, value in variables.items()}


SUBJECT = Subject(
    "children",
    record,
    deliberate=(
        Deliberate(
            "The child of `lock` also gets `LICTOR_LOCK_HELD`.",
            "Each variable has both names.",
            ".*: environment",
            _with_lictor_names,
        ),
    ),
)
