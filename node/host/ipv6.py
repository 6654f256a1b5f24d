"""Whether this host has IPv6."""

from __future__ import annotations

import os

HAS_IPV6 = os.path.exists("/proc/net/if_inet6")
