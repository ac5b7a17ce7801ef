"""A new Wagtail project on the Django task backend, with PostgreSQL and ``ATOMIC_REQUESTS``."""
