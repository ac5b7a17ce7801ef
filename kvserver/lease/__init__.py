"""Leases: granted through the log, expired by the leader, attached to keys by the store. Sans-I/O.

Start with ``lessor.py``.
"""

from kvserver.lease.lessor import LeaseRow, Lessor, TimeToLive

__all__ = ["LeaseRow", "Lessor", "TimeToLive"]
