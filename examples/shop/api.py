"""The shop's API: reads the products from PostgreSQL. It is unaware of Lictor. Usage: api.py VERSION."""

import json
import os
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


def query(sql: str) -> list[str]:
    """Return the rows of a query. This runs psql, so that the example needs no database driver."""
    command = ["psql", "-h", "127.0.0.1", "-p", os.environ["DB_PORT"], "-U", "shop", "-XAtc", sql, "postgres"]
    environment = os.environ | {"PGPASSWORD": Path("db-password").read_text().strip()}
    return subprocess.check_output(command, env=environment, text=True, timeout=5).splitlines()


class Api(BaseHTTPRequestHandler):
    """Handles one request."""

    def do_GET(self) -> None:
        """Send the products as JSON."""
        try:
            products = query("SELECT name FROM products ORDER BY name")
        except subprocess.SubprocessError:
            self.send_error(500, "The database is unavailable")
            return
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"version": sys.argv[1], "products": products}).encode())


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Api).serve_forever()
