"""The syntax of UUIDs, which Consul uses for the IDs of nodes, tokens, intentions and queries."""

import re

UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
