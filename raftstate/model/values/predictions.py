"""What agents and commands share about ``/v1/mesh/simulate``: its response headers, and the IDs of its rows."""

import hashlib
import json
import re

CALLS_SINCE_HEADER = "X-Lictor-Calls-Since"
"""When the calls begin on which a prediction is based, if earlier ones are lost."""
ALL_CALLS = "all"
"""Its value if no call is lost."""
LOST_CALLS_S = 3600.0
"""For how long a prediction is in doubt after calls were lost."""
ENTRIES_JUDGED_HEADER = "X-Lictor-Entries-Judged"
"""Says that a changed field is ``depends`` unless it is harmless or judged. The commands require it."""

ID_CHARS = 12
_TIME = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]+Z")


def acceptance_id(reason: str, destination: str, subject: object) -> str:
    """Return the ID by which a team accepts a row. ``subject``: the changed objects before and after, as JSON values.

    Times are left out, because reasons name the last call, and a relative ``Until`` moves with each run.
    """
    text = json.dumps([reason, destination, subject], sort_keys=True, default=repr)
    return hashlib.sha256(_TIME.sub("", text).encode()).hexdigest()[:ID_CHARS]
