"""A cluster that was bootstrapped while its clock was days ahead has a root that is not valid yet."""

import json
import shutil
from pathlib import Path

import pytest

from cli.local.chaos.system_faults import clock_skew_prefix
from tests.support.apps.threads import QuietHandler, serving_http
from tests.support.diagnosis.advice import commands_in
from tests.support.nodes.processes import mesh, need
from tests.support.promises import wait_until

pytestmark = pytest.mark.external


def test_why_advises_the_rotation_that_repairs_it(tmp_path: Path) -> None:
    need("faketime")
    with mesh(tmp_path, servers=1) as site, serving_http(QuietHandler) as port:
        supervisor = site.supervisor
        supervisor.stop(supervisor.names)
        shutil.rmtree(supervisor.config.node("server-1").data_dir)
        supervisor.wait_ready(supervisor.start(["server-1"], clock_skew_prefix(3 * 86_400)), print)
        wait_until(lambda: supervisor.api("server-1", 10.0).get("/v1/connect/ca/roots").json()["Roots"])
        supervisor.stop(["server-1"])
        site.revive()
        site.lictor("intentions", "create", "web", "api")
        site.stand("api", "api-1", port=port)
        site.stand("web", "web-1", upstreams="api")

        def why() -> dict[str, str]:
            return json.loads(site.lictor("why", "-json", "web", "api", may_fail=True, quiet=True).stdout)

        wait_until(lambda: "is not valid until" in why()["Text"], explain=why)
        (advised,) = commands_in(why()["Remedy"])
        assert advised == ["ca", "rotate"]
        site.lictor(*advised)
        wait_until(lambda: why()["Cause"] == "nothing", explain=why)
