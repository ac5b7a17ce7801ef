"""Concurrent deposits under a lock lose no update, although holders freeze for longer than their lease."""
