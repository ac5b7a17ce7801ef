"""Makes a lock protect the SQL rows that its block reads and writes, with Django and SQLAlchemy.

A *block* is the body of a lock's ``with`` statement. A block that has lost its lock cannot write or commit. A lock must
also last until the commit, or the next holder would read the old rows and overwrite the update. With SQLAlchemy, a
block that ends before that commit raises an error. With Django, the block ends as usual, and only the deletion of the
lock's key is deferred. Such a lock is called *kept*.

The hooks only observe. They change no result and work on any thread, and their cost is linear in a statement's length
and independent of the number of open locks.

====================  =================================================================================================
``seam``              the only module that the locks import
``block``             decides whether code runs under a lost lock, and whether a block has ended before its commit
``statement``         finds out what a statement reads and writes
``database``          asks a driver whether a transaction is open, and a catalog whether a function can write
``sqlalchemy_hooks``  shows SQLAlchemy's statements and commits to the blocks
``django_hooks``      shows Django's statements and commits to the blocks, and to the kept locks
``transaction``       the locks that one Django transaction keeps, and the bound on how long they make others wait
``kept_acquisition``  an acquisition that a transaction may keep, or that uses a key which is kept already
``async_to_sync``     keeps an async block's lock for the transaction of the thread that waits for that block
====================  =================================================================================================

A kept lock can cause a deadlock that nothing can detect: its transaction may wait for one of its waiters. So after
``WAIT_SECONDS_MAX``, a blocking waiter of the same process gets an error. Any other waiter cannot be given an error, so
the lock is released instead, and the transaction can no longer commit.

Nothing here imports a library that the process has not imported. Start with ``seam.py``.
"""
