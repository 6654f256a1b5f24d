"""A view that was restored from its file follows the servers as cheaply as any other."""

from unittest.mock import Mock

from node.agent.proxy_config.cache.saved_view import SavedView, ViewFile
from node.backend.interface import ViewEvent
from node.backend.state_reads.live_views import View


def test_a_running_sidecar_converts_only_the_rows_that_change():
    live = View("health.connect", {})
    restored = ViewFile(live.name, {}, 1, {"a": 1})
    held = SavedView(Mock(acquire=lambda *_: live), Mock(), live.name, {}, restored).running_view()
    convert = Mock(side_effect=lambda key, row: row)
    live.apply(ViewEvent(2, True, {"a": 1, "b": 2}))
    held.mapped("rows", convert)
    convert.reset_mock()

    live.apply(ViewEvent(3, False, {"c": 3}, ("a",)))
    assert list(held.mapped("rows", convert).items()) == [("b", 2), ("c", 3)]
    assert convert.call_count == 1

    live.apply(ViewEvent(4, True, {"c": 3, "b": 4}))
    assert list(held.mapped("rows", convert).items()) == [("c", 3), ("b", 4)]
