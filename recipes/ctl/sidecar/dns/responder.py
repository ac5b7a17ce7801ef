"""Sans-I/O DNS responder: turns query bytes into response bytes.

dnspython parses and serializes messages. That is much slower than a lookup, so responses are cached until their service
changes. Each cache hit rotates the records, because most clients use the first one.
"""

from __future__ import annotations

import random
import struct
from collections.abc import Sequence
from itertools import accumulate, cycle

import dns.exception
import dns.message
import dns.name
import dns.opcode
import dns.rrset
from dns.flags import Flag
from dns.opcode import Opcode
from dns.rcode import Rcode
from dns.rdata import Rdata
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType
from dns.rdtypes.IN.SRV import SRV

from recipes.ctl.sidecar.dns.zone import HOST_NAMES, ServiceZone
from recipes.ctl.sidecar.view import Changes

UDP_BYTES_MAX = 8192
"""Maximum size of a UDP DNS response, for clients that advertise it with EDNS. Matches haproxy's limit."""

CACHE_BYTES_MAX = 32 * 2**20
"""Memory limit of the DNS response cache. The cache is cleared when it is full."""

_PLAIN_UDP_BYTES = 512
_TCP_BYTES = 65535
_HEADER_BYTES = 12
_TYPE_AND_CLASS_BYTES = 4
# A record's header has a pointer to the query name, the type, the class, the TTL and the length.
_RECORD_BYTES = 12
_CACHE_ENTRY_BYTES = 800  # Python's memory overhead per cached response
_OPCODE_AND_RD = 0x7900

_CacheKey = tuple[bool, bytes, bytes, bytes]
"""Cache key: whether the query used TCP, its header without the ID, its lowercased name, and the rest."""


class _CachedResponse:
    """A cached response, split so that the ID, name and record order can vary. This is a hot path."""

    __slots__ = ("cuts", "header", "kind", "records", "rest")

    def __init__(self, wire: bytes, name_end: int, records: Sequence[dns.rrset.RRset]) -> None:
        # This is the number of answer records in the response. It is less than len(records) if the response is
        # truncated.
        count = int.from_bytes(wire[6:8])
        *cuts, size = accumulate((_RECORD_BYTES + len(one[0].data) for one in records[:count]), initial=0)
        start = name_end + _TYPE_AND_CLASS_BYTES
        self.header = wire[2:_HEADER_BYTES]
        self.kind = wire[name_end:start]
        self.records = wire[start : start + size]
        self.rest = wire[start + size :]
        self.cuts = cycle(cuts or [0])

    def to(self, message_id: bytes, name: bytes) -> bytes:
        """Return the response for a query with this ID and this spelling of the name."""
        cut = next(self.cuts)
        return b"".join((message_id, self.header, name, self.kind, self.records[cut:], self.records[:cut], self.rest))


class DnsResponder:
    """Answers queries for a zone. Before the first update it returns SERVFAIL, so resolvers do not assume NXDOMAIN."""

    def __init__(self, zone: ServiceZone) -> None:
        self._zone = zone
        self._is_loaded = False
        self._cache: dict[_CacheKey, _CachedResponse] = {}
        self._by_subject: dict[bytes, list[tuple[_CacheKey, int]]] = {}
        self._cache_bytes = 0

    def update(self, changes: Changes) -> None:
        """Apply changed registrations."""
        self._is_loaded = True
        for key, value in changes.items():
            for subject in self._zone.update(key, value):
                self._evict(subject)

    def forget_host_names(self) -> None:
        """Drop the cached responses that depend on the addresses of host names."""
        self._evict(HOST_NAMES)

    def answer(self, message: bytes, is_tcp: bool) -> bytes | None:
        """Return the response to a message, or None if the message is not a query."""
        name_end = message.find(0, _HEADER_BYTES) + 1
        name = message[_HEADER_BYTES:name_end]
        question = (is_tcp, message[2:_HEADER_BYTES], name.lower(), message[name_end:])
        if (cached := self._cache.get(question)) is not None:
            return cached.to(message[:2], name)

        flags = int.from_bytes(message[2:4])
        if len(message) < _HEADER_BYTES or flags & Flag.QR:
            return None
        if dns.opcode.from_flags(flags) != Opcode.QUERY:
            return _bare_error(message, Rcode.NOTIMP)
        try:
            query = dns.message.from_wire(message)
        except dns.exception.DNSException:
            return _bare_error(message, Rcode.FORMERR)
        if len(query.question) != 1:
            return _bare_error(message, Rcode.FORMERR)
        response = dns.message.make_response(query, our_payload=UDP_BYTES_MAX, pad=0)
        response.set_rcode(self._fill(response, query))
        size = _TCP_BYTES if is_tcp else min(max(query.payload, _PLAIN_UDP_BYTES), UDP_BYTES_MAX)
        wire = response.to_wire(max_size=size, prefer_truncation=True)
        asked = query.question[0].name
        # Do not cache the response before the zone is loaded, or if the name in the cache key differs from the query's
        # name. The names differ if a label contains a zero byte, or if the query uses a compression pointer.
        if not self._is_loaded or asked.to_wire() != name:
            return wire
        cached = _CachedResponse(wire, name_end, response.answer)
        self._store(self._zone.subject(asked), question, cached, len(message) + len(wire) + _CACHE_ENTRY_BYTES)
        return cached.to(message[:2], name)

    def _fill(self, response: dns.message.Message, query: dns.message.Message) -> Rcode:
        """Add the answer records to the response and return the response code."""
        zone, asked = self._zone, query.question[0]
        if query.edns > 0:
            return Rcode.BADVERS
        is_ours = asked.name.is_subdomain(zone.origin) and asked.rdclass in (RdataClass.IN, RdataClass.ANY)
        if not is_ours or asked.rdtype in (RdataType.AXFR, RdataType.IXFR):
            return Rcode.REFUSED
        if not self._is_loaded:
            return Rcode.SERVFAIL
        records = zone.records(asked.name, asked.rdtype)
        if not records and asked.rdtype in (RdataType.A, RdataType.AAAA) and zone.is_unresolved(asked.name):
            return Rcode.SERVFAIL
        response.flags |= Flag.AA
        if not records:
            response.authority.append(self._rrset(zone.origin, zone.soa))
            return Rcode.NXDOMAIN if records is None else Rcode.NOERROR
        # Shuffle here too, for clients that always miss the cache, such as those that send a new cookie with each
        # query.
        random.shuffle(records)
        response.answer.extend(self._rrset(asked.name, record) for record in records)
        for target in dict.fromkeys(record.target for record in records if isinstance(record, SRV)):
            response.additional.extend(self._rrset(target, address) for address in zone.addresses(target))
        return Rcode.NOERROR

    def _rrset(self, name: dns.name.Name, record: Rdata) -> dns.rrset.RRset:
        """Return a single-record RRset, so that a truncated response includes as many records as fit.

        Generic rdata is not compressed, so no pointer refers to it and it can be reordered.
        """
        return dns.rrset.from_rdata(name, self._zone.ttl, record.to_generic())

    def _store(self, subject: bytes, question: _CacheKey, answer: _CachedResponse, size: int) -> None:
        if self._cache_bytes + size > CACHE_BYTES_MAX:
            for other in list(self._by_subject):
                self._evict(other)
        self._cache[question] = answer
        self._by_subject.setdefault(subject, []).append((question, size))
        self._cache_bytes += size

    def _evict(self, subject: bytes) -> None:
        for question, size in self._by_subject.pop(subject, ()):
            del self._cache[question]
            self._cache_bytes -= size


def _bare_error(message: bytes, code: Rcode) -> bytes:
    """Return a header-only error, for a query whose question section cannot be echoed."""
    return message[:2] + struct.pack("!H8x", int.from_bytes(message[2:4]) & _OPCODE_AND_RD | Flag.QR | code)
