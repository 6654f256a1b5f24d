"""``lictor validate`` warns where several routes together behave differently from Consul."""

import json

import pytest

from cli.main import main


def route(name, match=None, hosts=(), listener=""):
    matches = [{"Path": {"Match": match[0], "Value": match[1]}}] if match else []
    rule = {"Matches": matches, "Services": [{"Name": name}]}
    parents = [{"Name": "edge", "SectionName": listener}]
    return {"Kind": "http-route", "Name": name, "Hostnames": list(hosts), "Parents": parents, "Rules": [rule]}


@pytest.mark.parametrize(
    ("routes", "warning"),
    [
        (
            [route("docs", ("prefix", "/docs"), ["a.example"]), route("rest")],
            "a.example that match none",
        ),
        ([route("all", ("regex", "/.*")), route("admin", ("prefix", "/admin"))], "'/admin' of http-route admin"),
        ([route("site", None, ["a.example"]), route("rest")], None),
        ([route("docs", ("prefix", "/docs"), ["a.example"], "one"), route("rest", listener="two")], None),
    ],
)
def test_differences_between_files_are_reported(tmp_path, capsys, routes, warning):
    for entry in routes:
        (tmp_path / f"{entry['Name']}.json").write_text(json.dumps(entry))
    assert main(["validate", str(tmp_path)]) == 0
    errors = capsys.readouterr().err
    assert warning in errors if warning else errors == ""
