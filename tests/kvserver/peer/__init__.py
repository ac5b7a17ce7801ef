"""Tests of kvserver.peer."""
