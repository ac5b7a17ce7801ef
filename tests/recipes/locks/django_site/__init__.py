"""A Django site with ``ATOMIC_REQUESTS`` on the PostgreSQL database in ``DATABASE_URL``, for a process of its own."""
