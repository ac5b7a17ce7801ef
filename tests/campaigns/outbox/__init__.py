"""The outbox and the inbox with real processes and databases, under faults."""
