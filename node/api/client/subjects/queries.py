"""Prepared queries."""

from node.api.client.subject import Body, Read, Subject, quote
lazy from node.api.client.results import ExplainedRow, PreparedQueryRow


class Queries(Subject):
    """``api.queries``."""

    def all(self) -> Read[list[PreparedQueryRow]]:
        """All queries."""
        return self._read("/v1/query")

    def explain(self, name: str) -> Read[ExplainedRow]:
        """The query that a name selects."""
        return self._read(f"/v1/query/{quote(name)}/explain")

    def create(self, body: Body) -> None:
        """Create a query."""
        self._sender.write("POST", "/v1/query", body)

    def update(self, id: str, body: Body) -> None:
        """Replace a query."""
        self._sender.put(f"/v1/query/{quote(id)}", body)

    def delete(self, id: str) -> None:
        """Delete a query."""
        self._sender.write("DELETE", f"/v1/query/{quote(id)}")
