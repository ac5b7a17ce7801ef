"""The recipes on a real network with delay and faults: ``make campaign NAME=network``.

Some faults are repeated while one of the applications has a single endpoint:

- Haproxy in TCP mode: The same limits apply. The application starts on the affected member. haproxy checks ``/readyz``
  every second, avoids a member after three failures, and leaves open connections alone.
- Haproxy or nginx in HTTP/2 mode: The proxy answers pings, so only a probe finds the silent watch stream. Every recipe
  may wait for 25 seconds, and the calls that the proxy sends to the faulty member may fail.
- A member that stays healthy: The same limits apply.
- The affected member: The guarantees hold, the other applications recover during the fault, and this one recovers after
  it. The limits do not apply, because the others may have to wait until its leases expire.
"""
