"""Parses a request's OPT record, and builds the OPT record of its reply. Pure.

Source: RFC 6891 (EDNS), RFC 7871 (EDNS Client Subnet).
"""

import ipaddress
import struct

from dnslib import QTYPE, RCODE, DNSRecord

UDP_PLAIN_MAX = 512
"""The maximum datagram size for a client without EDNS."""
UDP_BYTES_MAX = 65535 - 68
"""The upper limit for any client, as in Consul: an IP packet without its largest header and that of UDP."""
REQUEST_MAX = 4096
"""The largest request that the server reads, which its replies advertise."""
BADVERS = 16
CLIENT_SUBNET = 8
"""The EDNS option code."""
_OPTION = struct.Struct("!HHHBB")
"""Code, length, address family, source prefix length and scope prefix length."""
_ADDRESS_BYTES = {1: 4, 2: 16}


class Edns:
    """The OPT record of a request and of its reply."""

    def __init__(self, request: DNSRecord) -> None:
        opt_records = [record for record in request.ar if record.rtype == QTYPE.OPT]
        self.rcode: int = RCODE.NOERROR
        """The error code if the request cannot be answered."""
        self.udp_bytes_max = UDP_PLAIN_MAX
        self.client = ""
        """The client subnet address sent by a resolver; empty if there is none."""
        self.depends_on_client = False
        """Whether the reply is specific to this client's subnet."""
        self._present = bool(opt_records)
        self._flags = 0
        self._subnet: tuple[int, int, bytes] | None = None
        if not opt_records:
            return
        self.udp_bytes_max = max(min(int(opt_records[0].edns_len), UDP_BYTES_MAX), UDP_PLAIN_MAX)
        self._flags = int(opt_records[0].edns_do) << 15
        if len(opt_records) > 1:
            self.rcode = RCODE.FORMERR
        elif opt_records[0].edns_ver:
            self.rcode = BADVERS
        else:
            for option in opt_records[0].rdata:
                if option.code == CLIENT_SUBNET:
                    self._read_subnet(bytes(option.data))

    def _read_subnet(self, data: bytes) -> None:
        family, bits = (int.from_bytes(data[:2], "big"), data[2]) if len(data) >= 4 else (0, 0)
        size = _ADDRESS_BYTES.get(family, 0)
        address = data[4:]
        padding_bits = int.from_bytes(address, "big") & ((1 << -bits % 8) - 1)
        if len(address) != (bits + 7) // 8 or len(address) > size or padding_bits or len(data) < 4:
            self.rcode = RCODE.FORMERR
            return
        self._subnet = family, bits, address
        if bits:
            self.client = str(ipaddress.ip_address(address.ljust(size, b"\0")))

    @property
    def size(self) -> int:
        """The length of what :meth:`pack` returns."""
        return len(self.pack(0))

    def pack(self, rcode: int) -> bytes:
        """Return the reply's OPT record; empty if the request has none."""
        if not self._present:
            return b""
        options = b""
        if self._subnet is not None:
            family, bits, address = self._subnet
            scope = bits if self.depends_on_client else 0
            options = _OPTION.pack(CLIENT_SUBNET, 4 + len(address), family, bits, scope) + address
        ttl = (rcode >> 4) << 24 | self._flags
        return b"\0" + struct.pack("!HHIH", QTYPE.OPT, REQUEST_MAX, ttl, len(options)) + options
