"""Catalog registrations with a misplaced field are rejected with an error that says where it belongs."""

from typing import Any

import pytest

from node.api.http.endpoints.registrations import Registration
from node.config.input.consul_json import BadJson, convert

BODY = {"Node": "db", "Address": "db.example.com", "Service": {"Service": "db", "Port": 5432}}


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"Service": {"Proxy": {"LocalServiceAddress": "http://db"}}}, "omit the scheme, port and path, as in db"),
        ({"Meta": {"external-node": "true"}}, "'Meta': use NodeMeta"),
        ({"NodeMeta": {"external-node": True}}, "NodeMeta['external-node']: expected a string: write \"true\""),
        ({"Service": {"Name": "db"}}, "'Name': use Service for the service's name"),
        ({"Service": {"Service": "db", "Check": {"TCP": "db:1"}}}, "'Check': move it next to Service"),
        (
            {"Service": {"Service": "db", "Port": "5432"}},
            "Service.Port: expected a number: write 5432 without quotes",
        ),
        ({"Check": {"Name": "up", "TCP": "db:1"}}, "'TCP': move it into the check's Definition"),
        ({"Checks": [{"Name": "up", "tls_skip_verify": True}]}, "move it into the check's Definition"),
        ({"Check": {"Name": "up", "args": ["true"]}}, "move it into the check's Definition"),
    ],
)
def test_an_error_suggests_the_correct_form(wrong: dict[str, Any], said: str) -> None:
    convert(BODY, Registration)
    with pytest.raises(BadJson) as error:
        convert(BODY | wrong, Registration)
    assert said in str(error.value)
