"""Small applications with real clients, each in a correct and a faulty version. They share a process.

``PUT /NAME/VERSION`` starts one afresh, and ``POST /ORDER`` runs it. An exception becomes a 500.
"""

import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.request import urlopen

import grpc
import psycopg
import requests

API = f"http://{os.environ['API_ADDR']}"
CHANNEL_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.initial_reconnect_backoff_ms", 100)]
stock = grpc.insecure_channel(os.environ["STOCK_ADDR"], CHANNEL_OPTIONS)
http = requests.Session()
http.trust_env = False
connections = {}


def database(user="requests"):
    """Return a connection that is kept open. It does not say whether to use TLS."""
    if user not in connections or connections[user].closed:
        address = f"host=127.0.0.1 port={os.environ['DB_PORT']} user=app dbname=postgres"
        connections[user] = psycopg.connect(address, autocommit=True)
    return connections[user]


class App:
    def __init__(self, is_faulty):
        self.is_faulty = is_faulty

    def stop(self):
        pass

    def on_error(self, errors):
        """The correct version handles these errors."""
        return nullcontext() if self.is_faulty else suppress(errors)


class Retry(App):
    """The fault: it charges twice after a lost reply."""

    def handle(self, order):
        headers = {} if self.is_faulty else {"Idempotency-Key": order}
        for _ in range(3):
            with suppress(requests.RequestException):
                return http.post(f"{API}/orders", headers=headers).raise_for_status()
        raise RuntimeError("not charged")


class Parallel(App):
    """The fault: one of three concurrent queries, which differ only in a parameter, has no fallback."""

    def handle(self, order):
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(self.load, random.sample(range(3), 3)))

    def load(self, item):
        time.sleep(random.random() / 100)
        with self.on_error(psycopg.Error) if item == 2 else suppress(psycopg.Error):
            database(item).execute("SELECT count(*) FROM orders WHERE id = %s", [str(item)])


class Polling(App):
    def __init__(self, is_faulty):
        super().__init__(is_faulty)
        self.stopped = threading.Event()
        self.job = threading.Thread(target=self.poll_until_stopped, daemon=True)
        self.job.start()

    def stop(self):
        self.stopped.set()
        self.job.join()

    def poll_until_stopped(self):
        while not self.stopped.wait(0.06):
            with suppress(psycopg.Error):
                database("job").execute("SELECT 'jobs' WHERE false")


class BesidePoller(Polling):
    """The fault: a query has no fallback. A background job's query has the same first word."""

    def handle(self, order):
        with self.on_error(psycopg.Error):
            database().execute("SELECT count(*) FROM orders")


class Job(Polling):
    """The fault: the background job ends at its first error. No response shows that."""

    def poll_until_stopped(self):
        while not self.stopped.wait(0.06):
            with self.on_error(requests.RequestException):
                http.get(f"{API}/jobs")

    def handle(self, order):
        time.sleep(0.1)


class Cache(App):
    """The fault: it caches the default that it uses after an error."""

    def __init__(self, is_faulty):
        super().__init__(is_faulty)
        self.prices = {}

    def handle(self, order):
        if order not in self.prices:
            try:
                response = http.get(f"{API}/prices/{order}")
                response.raise_for_status()
            except requests.RequestException:
                return self.prices.setdefault(order, "unknown") if self.is_faulty else "unknown"
            self.prices[order] = response.text
        return self.prices[order]


class Outage(App):
    """The fault: it confirms an order after three failed attempts to save it."""

    def handle(self, order):
        for _ in range(3):
            with suppress(psycopg.Error):
                database().execute("INSERT INTO orders VALUES (%s) ON CONFLICT DO NOTHING", [order])
                return
        if not self.is_faulty:
            raise RuntimeError("not saved")


class Conflict(App):
    """The fault: it does not roll back after a serialization failure, so its connection stays unusable."""

    def handle(self, order):
        db = database()
        db.execute("BEGIN")
        try:
            db.execute("INSERT INTO orders VALUES (%s)", [order])
            db.execute("COMMIT")
        except psycopg.errors.SerializationFailure:
            if not self.is_faulty:
                db.execute("ROLLBACK")
            raise

    def stop(self):
        database().close()


class Throttled(App):
    """The fault: it takes a 429 for a success."""

    def handle(self, order):
        response = http.post(f"{API}/orders")
        if not (self.is_faulty and response.status_code == 429):
            response.raise_for_status()


class GrpcStatus(App):
    """The fault: it takes every status but UNAVAILABLE for a success."""

    def handle(self, order):
        try:
            stock.unary_unary("/shop.Stock/Add")(order.encode(), wait_for_ready=True, timeout=5)
        except grpc.RpcError as error:
            if not self.is_faulty or error.code() == grpc.StatusCode.UNAVAILABLE:
                raise


class CutBody(App):
    """The fault: it reads lines, and urllib does not report a missing end then."""

    def handle(self, order):
        with urlopen(f"{API}/export") as response:
            return b"".join(response if self.is_faulty else [response.read()]).decode().replace("\n", "")


class Listing(App):
    def collect(self, rows, errors):
        """The fault: it returns the rows that it got before an error."""
        found = []
        try:
            found.extend(rows)
        except errors:
            if not (self.is_faulty and found):
                raise
        return "".join(found)


class CutStream(Listing):
    def handle(self, order):
        messages = stock.unary_stream("/shop.Stock/List")(b"", wait_for_ready=True, timeout=5)
        return self.collect((message.decode() for message in messages), grpc.RpcError)


class CutRows(Listing):
    def handle(self, order):
        rows = database().cursor().stream("SELECT unnest(ARRAY['a', 'b', 'c', 'd'])")
        return self.collect((letter for (letter,) in rows), psycopg.Error)


class Handler(BaseHTTPRequestHandler):
    def do_PUT(self):
        _, name, version = self.path.split("/")
        self.server.app.stop()
        self.server.app = globals()[name](is_faulty=version == "faulty")
        self.respond(200, "")

    def do_POST(self):
        try:
            self.respond(200, self.server.app.handle(self.path[1:]) or "")
        except Exception as error:  # noqa: BLE001 - as a web framework does
            self.respond(500, repr(error))

    def respond(self, status, text):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())


server = HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler)
server.app = App(is_faulty=False)
server.serve_forever()
