"""Whether this host has IPv6."""

import os

HAS_IPV6 = os.path.exists("/proc/net/if_inet6")
