"""Tests of the one limit of topics, queues and dead letters."""
