"""Fast serialization of response headers.

Every response starts with a ResponseHeader, which is most of the response on the hot paths (put, range). So it is
encoded directly: constant bytes for the ids, a varint for the revision, and constant bytes for the term.
"""

from __future__ import annotations

from functools import lru_cache

from kvserver.limits import LEASE_RENEWALS_CACHED
from kvserver.proto.conventions import VARINT_BYTES_MAX, varint
from kvserver.proto.rpc_pb2 import LeaseKeepAliveResponse, ResponseHeader


@lru_cache(LEASE_RENEWALS_CACHED)
def renewal_fields(lease_id: int, ttl: int) -> bytes:
    """Return the fields after the header of a LeaseKeepAliveResponse. Cached, because renewals repeat."""
    return LeaseKeepAliveResponse(ID=lease_id, TTL=ttl).SerializeToString()


class HeaderEncoder:
    """Encodes a response header, framed as field 1 of any response message.

    Hot: called once per response (benchmarks ``put`` and ``range``).
    """

    __slots__ = ("_cache", "_cached_revision", "_heads", "_identity", "_suffix", "cluster_id", "member_id", "term")

    def __init__(self, cluster_id: int, member_id: int) -> None:
        self.cluster_id = cluster_id
        self.member_id = member_id
        self._identity = b"\x08" + varint(cluster_id) + b"\x10" + varint(member_id)
        self._cache = b""
        self.set_term(0)

    def set_term(self, term: int) -> None:
        """Set the Raft term that later headers carry."""
        self.term = term
        self._suffix = b"\x20" + varint(term) if term else b""
        self._heads = [self._head(size) for size in range(VARINT_BYTES_MAX + 1)]
        self._cached_revision = -1

    def _head(self, size: int) -> bytes:
        """Return the bytes before a revision that is encoded in ``size`` bytes. Revision 0 is omitted."""
        fields = self._identity + (b"\x18" if size else b"")
        return b"\x0a%c%b" % (len(fields) + size + len(self._suffix), fields)

    def framed(self, revision: int) -> bytes:
        """Return ``0x0a length header`` for a store revision; the last one is cached, as reads repeat it."""
        if revision == self._cached_revision:
            return self._cache
        number = varint(revision) if revision else b""
        framed = self._heads[len(number)] + number + self._suffix
        self._cache = framed
        self._cached_revision = revision
        return framed

    def message(self, revision: int) -> ResponseHeader:
        """Return the header as a protobuf message, for responses that are built as objects."""
        return ResponseHeader(
            cluster_id=self.cluster_id, member_id=self.member_id, revision=revision, raft_term=self.term
        )
