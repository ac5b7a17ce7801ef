"""Tests of the ``embedded:PATH`` endpoint, across the server, the library and ``kvctl``."""
