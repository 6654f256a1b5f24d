"""Generators name their types after the OpenAPI document's components, so a released name stays."""

import json
import re
from pathlib import Path

import pytest

from node.api.http.endpoints import openapi_names
from node.api.http.endpoints.openapi import describe
from node.api.http.endpoints.openapi_names import FIXED_NAMES, REF_PREFIX, with_released_names
from node.api.http.endpoints.table import all_routes

RELEASED = (Path(__file__).parents[4] / "data" / "openapi-components.txt").read_text().split()


@pytest.fixture(scope="module")
def described() -> dict:
    return describe(all_routes(), "test")


def test_released_names_stay_and_no_new_one_has_a_modules_path(described: dict) -> None:
    names = with_released_names(described)["components"]["schemas"].keys()
    assert set(RELEASED) - names == set(), "keep the published name"
    assert {name for name in names if "." in name} <= set(FIXED_NAMES.values()), "rename the new class"


def test_a_class_whose_module_has_moved_keeps_its_name(described: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(openapi_names, "FIXED_NAMES", {kind: f"old.{name}" for kind, name in FIXED_NAMES.items()})
    document = with_released_names(described)
    references = set(re.findall(f'"{REF_PREFIX}([^"]+)"', json.dumps(document)))
    assert {f"old.{name}" for name in FIXED_NAMES.values()} <= references <= document["components"]["schemas"].keys()
