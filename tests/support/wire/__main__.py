"""Records the current formats, unless they are incompatible with the record."""

import json
import sys

from tests.support.wire.formats import RECORD, formats
from tests.support.wire.schema import describe, dumps, incompatibilities

current = describe(formats())
if problems := incompatibilities(json.loads(RECORD.read_text()), current):
    sys.exit("\n".join([f"{RECORD} is not updated, because of these incompatible changes:", *problems]))
RECORD.write_text(dumps(current))
