"""The outbox and the inbox, without any SQL. SQLAlchemy and Django each supply the operations of :mod:`.tables`.

A writer inserts a row in the application's transaction (:mod:`.rows`), and notifies the relay at the commit
(:mod:`.outbox`). The elected relay (:mod:`.relay`) moves the rows to the store in batches (:mod:`.transfer`).

Start with ``outbox.py``.
"""
