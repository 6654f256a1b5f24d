"""A new field of ``service-defaults`` needs only its declaration, and the code that acts on it."""

from __future__ import annotations

import subprocess
import sys

DECLARATION = 'local_idle_timeout_ms: Annotated[float, Declared("LocalIdleTimeoutMs", INBOUND_HTTP, level=8)] = 0.0'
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
from raftstate.entries.kinds.service_defaults import DefaultsEntry
from raftstate.model.proxy.sidecar import SidecarSelf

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
assert DefaultsEntry.field_levels["local_idle_timeout_ms"] == 8
assert _CLOSED_BY_SETTING["service-defaults"]["LocalIdleTimeoutMs"] == "inbound HTTP connections"
assert "LocalIdleTimeoutMs" in entries_page()
"""


def test_one_line_declares_a_setting() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM, DECLARATION], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
