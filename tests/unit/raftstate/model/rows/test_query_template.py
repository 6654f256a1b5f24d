"""Templates of prepared queries."""

import pytest

from raftstate.model.rows.prepared_query import NAME_PREFIX_MATCH, PreparedQuery, QueryTemplate, ServiceQuery
from raftstate.model.rows.query_template import BadTemplate, check_template, render


def template(service: ServiceQuery, regexp: str = "", *, empty: bool = False) -> PreparedQuery:
    return PreparedQuery(
        "q", service, "geo-", template=QueryTemplate(NAME_PREFIX_MATCH, regexp, remove_empty_tags=empty)
    )


def test_strings_are_interpolated_from_the_name() -> None:
    query = template(
        ServiceQuery(
            "${name.full}|${ name.prefix }|${name.suffix}|${agent.segment}|$${x}",
            tags=("${match(0)}", "${match(1)}", "${match(2)}", "${match(9)}", "${match(-1)}"),
            node_meta={"${name.full}": "${match(2)}"},
            near="_agent",
        ),
        "^geo-([a-z]+)-?([0-9]*)$",
    )
    service = render(query, "geo-db-12").service
    assert service.service == "geo-db-12|geo-|db-12||${x}"
    assert service.tags == ("geo-db-12", "db", "12", "", "")
    assert service.node_meta == {"${name.full}": "12"}, "keys are not filled in"
    assert render(query, "geo-db").service.tags == ("geo-db", "db", "", "", "")
    assert set(render(query, "other").service.tags) == {""}, "nothing matches"


def test_empty_tags_are_removed_where_the_template_says_so() -> None:
    query = template(ServiceQuery("db", tags=("${match(1)}", "v1")), "x(y)", empty=True)
    assert render(query, "geo-").service.tags == ("v1",)


@pytest.mark.parametrize("text", ["${name.nope}", "${name.full", "${match(x)}", "${40 + 2}", "${}"])
def test_other_expressions_are_refused(text: str) -> None:
    with pytest.raises(BadTemplate, match="Bad format"):
        check_template(template(ServiceQuery(text)))


def test_bad_types_and_patterns_are_refused() -> None:
    with pytest.raises(BadTemplate, match="Bad Regexp"):
        check_template(template(ServiceQuery("db"), "("))
    with pytest.raises(BadTemplate, match="Bad Template"):
        check_template(PreparedQuery("q", ServiceQuery("db"), template=QueryTemplate("regex")))
    check_template(PreparedQuery("q", ServiceQuery("${plain}"), "q"))
