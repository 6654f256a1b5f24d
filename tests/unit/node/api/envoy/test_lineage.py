"""An Envoy presents its server's lineage in the versions of its clusters."""

from node.api.envoy import lineage, messages, types


def remembered(type_url, *responses):
    """Return the request of an Envoy that has received each (name, version, lineage)."""
    request = messages.DeltaRequest(type_url=type_url)
    for name, version, text in responses:
        response = messages.delta_response(type_url, "1", [(name, version, None)], [])
        lineage.add_to(response, text)
        request.initial_resource_versions[name] = response.resources[0].version
    return request


def test_the_latest_lineage_returns_and_the_session_sees_its_own_versions():
    request = remembered(types.CLUSTER, ("app", "1", ""), ("db", "2", "a,b"), ("web", "3", "a"))
    assert lineage.take_from(request) == "a,b"
    assert dict(request.initial_resource_versions) == {"app": "1", "db": "2", "web": "3"}


def test_listeners_keep_their_versions():
    request = remembered(types.LISTENER, ("mesh", "1", "a"))
    assert dict(request.initial_resource_versions) == {"mesh": "1"}
    assert lineage.take_from(request) == ""
