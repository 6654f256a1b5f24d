"""A blocking query that is kept open, as a client library would keep it."""

from tests.support.consul.differential.product import Connection, Product, Reply
from tests.support.consul.differential.steps import Step, with_parameter

WAKE_S = 10.0


class Watch:
    def __init__(self, product: Product, step: Step) -> None:
        self.step = step
        self.changes = 0
        """How many changes of the result it has received."""
        self._product = product
        self._path = product.fill(step.path)
        self._token = product.token_for(step)
        self._connection = Connection(product.address, timeout=WAKE_S)
        self._park(self._read())

    def close(self) -> None:
        self._connection.close()

    def _read(self) -> Reply:
        return self._product.send("GET", self._path, token=self._token)

    def _park(self, reply: Reply) -> None:
        self._seen = reply
        if reply.query_index:
            self._connection.ask("GET", with_parameter(self._path, f"index={reply.query_index}"), None, self._token)

    def fault(self) -> str:
        """Follow the query to its current result. Return what went wrong, if anything."""
        while (now := self._read())[:2] != self._seen[:2]:
            if not self._seen.query_index:
                self._park(now)
                continue
            if 0 < now.query_index <= self._seen.query_index:
                return "the index did not advance"
            try:
                self._park(self._connection.reply())
            except TimeoutError:
                return "the query did not return"
            self.changes += 1
        return ""
