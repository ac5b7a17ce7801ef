"""Restores a secured cluster of three from backups of random age, while an application keeps running.

Two workers commit orders with an outbox, apply them with an inbox, and compete for a lock and a leadership. Each
restore uses any of the backups so far, even one whose history an earlier restore has discarded. The checks are:

- Every committed order's event and job take effect exactly once, and the events of one key do so in order.
- Neither the lock nor the leadership ever has two holders. The kernel's file locks decide that.
- After every restore, each worker runs a job of its own queue and takes the lock again, and one of them leads.
"""
