"""The shop's front page: shows the products that the API returns. It is unaware of Lictor."""

import json
import os
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def front_page() -> tuple[int, str]:
    """Return the page's status and text."""
    api = HTTPConnection(os.environ["API_ADDR"], timeout=10)
    try:
        api.request("GET", "/products")
        response = api.getresponse()
        if response.status != 200:
            return 502, f"The shop is closed: api returned {response.status}"
        catalog = json.load(response)
    except (OSError, HTTPException) as error:
        return 502, f"The shop is closed: {error}"
    finally:
        api.close()
    return 200, f"On sale: {', '.join(catalog['products'])} (api {catalog['version']})"


class Web(BaseHTTPRequestHandler):
    """Handles one request."""

    def do_GET(self) -> None:
        """Send the front page."""
        status, text = front_page()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Web).serve_forever()
