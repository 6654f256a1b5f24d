"""Usage: python flask_app.py PORT RECORD"""

import sys
from functools import partial
from pathlib import Path

from flask import Flask, request

port, record = sys.argv[1:]
ROUTES = {
    "/users/export": "export",
    "/users/<id>": "user",
    "/orders/<int:id>/invoice": "invoice",
    "/report": "report",
    "/admin/": "admin",
    "/admin/keys": "admin",
}


def handle(name, **_):
    with Path(record).open("a") as file:
        file.write(f"{name} {request.headers.get('x-call')}\n")
    return name


app = Flask(__name__)
for path, name in ROUTES.items():
    app.add_url_rule(path, path, partial(handle, name))
app.run("127.0.0.1", int(port))
