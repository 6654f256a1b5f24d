"""The warning about a revocation or a denial that names one instance of a native application. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from raftstate.model.rows.catalog import CatalogService


def native_problem(instances: Iterable[CatalogService]) -> str:
    """Return why a rule for one of these instances does not match its calls; empty if it does."""
    for row in instances:
        if row.service_connect.get("Native"):
            return (
                f"{row.service_name}:{row.service_id} is a native application, whose certificate names no instance, "
                f"so this does not stop its calls; name the whole service {row.service_name} instead"
            )
    return ""
