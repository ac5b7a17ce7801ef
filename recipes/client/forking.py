"""What a forked child does with what it inherited: forget it, and begin anew.

Sockets, loops and leases belong to the parent. A child that used them would mix its bytes into the parent's connection,
or end the parent's sessions. So whatever holds one registers here, and is told in the child, before any other code
runs there; prefork servers (gunicorn, celery) and ``multiprocessing`` can fork with clients open. uWSGI forks without
telling Python: there the child is told at its first call, by :func:`notice_fork`.

What an inherited object does in the child is one of three things:

- a client connects again at its next call;
- what is held (a session, a lock, a watch) is over: an :class:`Origin` tells that it was opened before the fork, using
  it raises :class:`~recipes.errors.ForkedError` or says that it is lost, and closing it returns at once;
- a view (a cache, a discovery) follows again by itself: ``Core.resume_in_child`` calls it on the client's new loop.

In the child nothing is closed politely: that would reach the parent's connection. Inherited sockets are replaced by
``/dev/null``, and the objects kept, since collecting them would act on their loops.
"""

from __future__ import annotations

import asyncio
import concurrent.futures.thread  # noqa: F401, for its hook after a fork: see the end
import logging
import os
import threading
from collections.abc import Callable
from typing import Protocol
from weakref import WeakSet

from recipes.errors import ForkedError

logger = logging.getLogger(__name__)


class Inheritable(Protocol):
    """Something that a child must not go on with."""

    def after_fork(self) -> None:
        """Forget what belongs to the parent; called in the child, before any thread goes on with the recipes."""
        ...


_forks = 0
_pid = os.getpid()
_telling: dict[int, threading.RLock] = {}  # a lock for each process: the parent's may be held
_told_pid = _pid
_forgetting: list[Callable[[], None]] = []
_registered: WeakSet[Inheritable] = WeakSet()
_afterwards: list[Callable[[], None]] = []
_kept: list[object] = []


class Origin:
    """Remembers the process in which something was opened. ::

    self._origin = Origin()                 # where it is opened
    self._origin.check("the lock 'jobs'")   # where it is used
    if self._origin.is_parent: return       # where it is closed: what it held is the parent's
    """

    __slots__ = ("_forks",)

    def __init__(self) -> None:
        notice_fork()
        self._forks = _forks

    @property
    def is_parent(self) -> bool:
        """Whether that was a process from which this one was forked since."""
        notice_fork()
        return self._forks != _forks

    def check(self, what: str) -> None:
        """Refuse to go on with something of the parent's.

        Args:
            what: What it is, for the message: ``"the watch"``.

        Raises:
            ForkedError: it was opened before the fork.
        """
        if self.is_parent:
            raise ForkedError(f"{what} was opened before the fork: open a new one in this process")


def tell_after_fork(thing: Inheritable) -> None:
    """Have ``thing.after_fork()`` called in every child, as long as the thing lives."""
    notice_fork()
    _registered.add(thing)


def after_fork_in_child(forget: Callable[[], None]) -> None:
    """Have ``forget()`` called in every child, before any object is told; for what a module keeps."""
    _forgetting.append(forget)


def once_forgotten(resume: Callable[[], None]) -> None:
    """Have ``resume()`` called once everything has forgotten the parent; for use in ``after_fork()`` only."""
    _afterwards.append(resume)


def keep(thing: object) -> None:
    """Keep something of the parent's from being collected in the child."""
    _kept.append(thing)


def disown(transport: asyncio.BaseTransport | None) -> None:
    """Take the parent's socket away from an inherited transport."""
    if transport is None:
        return
    keep(transport)
    inherited = transport.get_extra_info("socket")
    if inherited is None or inherited.fileno() < 0:
        return
    null = os.open(os.devnull, os.O_RDWR)
    try:
        os.dup2(null, inherited.fileno(), inheritable=False)
    finally:
        os.close(null)


def is_fork_unnoticed() -> bool:
    """Return whether this is a child in which everything still believes that it is in the parent."""
    return os.getpid() != _told_pid


def notice_fork() -> None:
    """Tell everything of a fork, if there was one; other threads wait until that is done."""
    global _pid, _told_pid
    pid = os.getpid()
    if pid == _told_pid:
        return
    with _telling.setdefault(pid, threading.RLock()):
        if pid != _pid:  # else another thread has told them, or this one is at it
            _pid = pid
            _in_child()
            _told_pid = pid


def _hook() -> None:
    """A fork of which Python tells is one for sure, also where a new pid namespace gives the child the same pid."""
    global _pid, _told_pid
    _pid = _told_pid = 0
    notice_fork()


def _in_child() -> None:
    global _forks
    _forks += 1
    _afterwards.clear()
    for forget in _forgetting:
        _run(forget)
    for thing in list(_registered):
        _run(thing.after_fork)
    while _afterwards:
        _run(_afterwards.pop(0))


def _run(step: Callable[[], None]) -> None:
    """A step that fails must not keep the others from theirs: they would use the parent's connections."""
    try:
        step()
    except Exception:
        logger.exception("after the fork: %r failed", step)


# Views resume on a thread that starts in the hook. Hooks run in the order of their registration, and the executor
# of the standard library has a lock that its own hook frees: that one has to come first, so it is imported here.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_hook)
