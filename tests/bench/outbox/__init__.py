"""The outbox on PostgreSQL: its relay beside a ``publish`` loop and faststream-outbox, its latency, and its costs."""
