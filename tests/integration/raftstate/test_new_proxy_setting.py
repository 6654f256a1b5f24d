"""A new field of ``service-defaults`` needs only its declaration, and the code that acts on it."""

import subprocess
import sys

from cli.compiled import ROOT
from raftstate.model.levels import LEVEL

PROGRAM = """
import importlib.util, sys

spec = importlib.util.find_spec("raftstate.model.proxy.settings")
source = spec.loader.get_source(spec.name).replace("    bind_port:", f"    {sys.argv[1]}\\n    bind_port:")
settings = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
exec(source, vars(settings))

from cli.reference.entries import entries_page
from node.api.http.endpoints.config import checked_entry
from node.api.http.requests.errors import HttpError
from node.api.http.writes.envoy_warnings import _CLOSED_BY_SETTING
from raftstate.model.levels import LEVEL
from raftstate.model.proxy.sidecar import SidecarSelf
from raftstate.state.commands import SetConfigEntry
from raftstate.state.levels import required_level

def stored(kind, **fields):
    try:
        return checked_entry({"Kind": kind, "Name": "global", **fields})[2]
    except HttpError as error:
        return error.text

def at_the_proxy(*sources):
    config = settings.sidecar_config(*sources)
    return SidecarSelf("", "", "", "", "", "", "", 0, "", 0, config=config).settings.local_idle_timeout_ms

defaults = stored("service-defaults", local_idle_timeout_ms=2)
everyone = stored("proxy-defaults", Config={"Local_Idle_Timeout_Ms": "1"})
assert at_the_proxy({}, None, everyone) == 1
assert at_the_proxy({}, defaults, everyone) == 2
assert at_the_proxy({"local_idle_timeout_ms": 3}, defaults, everyone) == 3
assert "must not be negative" in stored("service-defaults", LocalIdleTimeoutMs=-1)
assert "not a non-negative number" in stored("proxy-defaults", Config={"local_idle_timeout_ms": "soon"})
written = SetConfigEntry("service-defaults", "web", {"LocalIdleTimeoutMs": 2})
assert required_level(written).level == LEVEL
assert _CLOSED_BY_SETTING["service-defaults"]["LocalIdleTimeoutMs"] == "inbound HTTP connections"
assert "LocalIdleTimeoutMs" in entries_page()
"""


def test_one_line_declares_a_setting() -> None:
    pages = (ROOT / "CONTRIBUTING.md", *(ROOT / "docs" / "design").glob("*.md"))
    lines = (line.strip() for page in pages for line in page.read_text().splitlines())
    (example,) = (line for line in lines if line.startswith("local_idle_timeout_ms:"))
    example = example.replace("level=N", f"level={LEVEL}")
    done = subprocess.run([sys.executable, "-c", PROGRAM, example], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
