"""The configuration of a site behind a gateway."""

import json
from typing import Any

from tests.hosts.cluster import HostCluster

SITE = """
import time
from tests.support.apps.threads import QuietHandler, serving_http
from http.server import ThreadingHTTPServer

class Site(QuietHandler):
    def do_GET(self):
        if self.path != "/live":
            return self.answer(200, b"<p>the shop is open</p>", "text/html")
        self.send_response(200)
        self.end_headers()
        while True:
            self.wfile.write(b"tick\\n")
            self.wfile.flush()
            time.sleep(0.05)

ThreadingHTTPServer(("127.0.0.1", 8080), Site).serve_forever()
"""


def write(cluster: HostCluster, entry: dict[str, Any]) -> None:
    (cluster.hosts["server-1"].directory / "entry.json").write_text(json.dumps(entry))
    cluster.lictor("server-1", "config", "write", "entry.json")
