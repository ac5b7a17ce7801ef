"""The outbox and the inbox with real processes and databases, under faults.

``make campaign NAME=outbox`` runs three writers, two candidates for the relay and two consumers, on PostgreSQL, MariaDB
and SQLite, each with kvserver and with etcd. Each role has one process with SQLAlchemy's blocking classes, and one with
the async ones. The third writer uses Django, on the same table. The writers publish messages and enqueue jobs. They
commit out of sequence order, and roll back, also to savepoints.

On PostgreSQL, a web application also runs under ``gunicorn --preload``. Its master has a connection in the pool when it
forks. Its two workers write in their requests, and are candidates for the relay.

- A writer: It is killed just before its commit, and just after it.
- A gunicorn worker: It is killed just before its commit, and the master forks another.
- The relay: It is killed, or paused beyond its lease, just before its write to the store and just after it. A proxy
  also drops the response to that write, or delivers it late.
- A consumer: It is killed just before its commit, and just after it. It is also paused beyond its lease while its inbox
  claim is uncommitted.
- A handler: After its claim, it nacks and then commits, or it overruns its timeout.
- The relay of a second store: It competes for the table during all other faults.
- The store, which has one member: It is killed, and the writers must keep committing.
- The database: It is killed. SQLite is locked by another program instead.
- PostgreSQL: It switches over to its streaming standby, and becomes the standby itself. The database's address changes
  only after a relay has reconnected to the demoted server, and open connections stay there.

Every committed event must take effect once and in its key's order, and no other event may take effect. Because the
inbox would hide a duplicate, the campaign applies the same check to the messages that reach the store. No event may
reach the second store, no worker may use a connection that another process has opened, and no relay may keep one that
the demoted server has rejected a statement on. A run also fails if one of its faults never occurs.
``python -m tests.campaigns.outbox --planted`` fails unless the checks catch two faulty relays: one that skips rows
below a high-water mark, and one that writes without its guard.
"""
