"""A resource's version follows its content."""

from node.api.envoy.resources import version_of


def test_a_jwt_filter_has_a_version_although_its_rules_are_a_list() -> None:
    def jwt_filter(prefix: str) -> dict[str, object]:
        return {"name": "jwt", "typed_config": {"rules": [{"match": {"prefix": prefix}}]}}

    assert version_of(jwt_filter("/a")) == version_of(jwt_filter("/a")) != version_of(jwt_filter("/b"))
