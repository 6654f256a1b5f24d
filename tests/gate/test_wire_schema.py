"""What is stored on disk or sent between processes keeps its names and layout. See `tests.support.wire`."""

import json

from node.backend.protocol import wire
from node.host.directory import Author
from node.server.backend import writes
from raftstate.state import families
from tests.support.wire.formats import RECORD, formats, structs
from tests.support.wire.schema import describe, incompatibilities, label

ADVICE = """
Stored data and older releases depend on these. To rename in Python only, keep the encoded name:
    class NewName(Command, frozen=True, tag="OldName")
    new_name: str = msgspec.field(default="", name="OldName")
Add a field at the end, with a default. If a format was never released, edit it in tests/data/wire-schema.json."""


def test_formats_are_compatible_with_the_record() -> None:
    problems = incompatibilities(json.loads(RECORD.read_text()), describe(formats()))
    assert not problems, "\n".join([*problems, ADVICE])


def test_every_tagged_or_positional_struct_belongs_to_a_format() -> None:
    known = describe(formats())["records"]
    encoded = [cls for cls in structs() if cls.__struct_config__.array_like or cls.__struct_config__.tag is not None]
    missing = [label(cls) for cls in encoded if not cls.__subclasses__() and label(cls) not in known]
    assert not missing, "add these to tests/support/wire/formats.py"


def test_lists_of_names_refer_to_tags_that_exist() -> None:
    """A stale name in one of these lists would silently lift a restriction, or drop a metric."""
    tags = {command.tag() for command in families.handlers()}
    assert tags >= wire.SERVERS_ONLY
    assert tags >= {tag for listed in writes._CONSUL_METRIC_NAMES.values() for tag in listed}


def test_a_generated_cluster_file_keeps_its_released_header() -> None:
    """With any other first line, an upgraded or rolled back agent would not start from its data directory."""
    assert (
        Author.TRANSLATION == "# Written at each start from the Consul configuration of this agent. Change that one."
    )
