"""Distributed locks with fencing tokens: mutex, read-write lock, semaphore, multi-lock and leader election."""
