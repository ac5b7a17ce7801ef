"""The calls of Windows that Python's library lacks. Imported on Windows only; failures are ``OSError``."""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import ctypes
import msvcrt
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes.wintypes import BOOL, DWORD, HANDLE, LONG, LPCWSTR, LPVOID
from typing import Any

_GENERIC_READ = 0x8000_0000
_GENERIC_WRITE = 0x4000_0000
_FILE_SHARE_READ_WRITE_DELETE = 0x7
_FILE_ATTRIBUTE_NORMAL = 0x80
_CREATE_NEW, _OPEN_EXISTING, _OPEN_ALWAYS = 1, 3, 4
_INVALID_HANDLE_VALUE = HANDLE(-1).value
_EVENT_MODIFY_STATE = 0x2
_PROCESS_SUSPEND_RESUME = 0x800
_WAIT_OBJECT_0 = 0

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_native = ctypes.WinDLL("ntdll")


def _declare(function: Any, result: type, *arguments: type) -> Callable[..., int]:
    function.restype, function.argtypes = result, arguments
    declared: Callable[..., int] = function
    return declared


_close_handle = _declare(_kernel.CloseHandle, BOOL, HANDLE)
_create_file = _declare(_kernel.CreateFileW, HANDLE, LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE)
_set_end_of_file = _declare(_kernel.SetEndOfFile, BOOL, HANDLE)
_create_event = _declare(_kernel.CreateEventW, HANDLE, LPVOID, BOOL, BOOL, LPCWSTR)
_open_event = _declare(_kernel.OpenEventW, HANDLE, DWORD, BOOL, LPCWSTR)
_set_event = _declare(_kernel.SetEvent, BOOL, HANDLE)
_wait = _declare(_kernel.WaitForSingleObject, DWORD, HANDLE, DWORD)
_open_process = _declare(_kernel.OpenProcess, HANDLE, DWORD, BOOL, DWORD)
_suspend_process = _declare(_native.NtSuspendProcess, LONG, HANDLE)
_resume_process = _declare(_native.NtResumeProcess, LONG, HANDLE)
_error_of_status = _declare(_native.RtlNtStatusToDosError, DWORD, LONG)


def _checked(result: int, path: str | None = None) -> int:
    """Return a call's handle or success, or raise why it failed."""
    if not result or result == _INVALID_HANDLE_VALUE:
        code = ctypes.get_last_error()
        raise OSError(None, ctypes.FormatError(code), path, code)
    return result


@contextmanager
def _closing(handle: int) -> Iterator[int]:
    _checked(handle)
    try:
        yield handle
    finally:
        _close_handle(handle)


def open_shared(path: str, flags: int) -> int:
    """Return the descriptor of a file that can be renamed and removed while it is open.

    Args:
        path: the file.
        flags: those of ``os.open``: ``O_RDONLY`` or ``O_RDWR``, with ``O_CREAT`` and ``O_EXCL``.
    """
    access = _GENERIC_READ | (_GENERIC_WRITE if flags & os.O_RDWR else 0)
    how = _CREATE_NEW if flags & os.O_EXCL else _OPEN_ALWAYS if flags & os.O_CREAT else _OPEN_EXISTING
    handle = _create_file(path, access, _FILE_SHARE_READ_WRITE_DELETE, None, how, _FILE_ATTRIBUTE_NORMAL, None)
    return msvcrt.open_osfhandle(_checked(handle, path), os.O_NOINHERIT)


def end_file_at_cursor(fd: int) -> None:
    """Cut or extend a file. Unlike ``os.ftruncate`` it writes no zeros, though the new bytes read as such."""
    _checked(_set_end_of_file(msvcrt.get_osfhandle(fd)))


class NamedEvent:
    """A flag that other processes of the same user set by its name, with :func:`set_event`."""

    def __init__(self, name: str) -> None:
        self._handle = _checked(_create_event(None, False, False, name))

    def take(self) -> bool:
        """Return whether it was set, and clear it."""
        return _wait(self._handle, 0) == _WAIT_OBJECT_0

    def close(self) -> None:
        """Give the name up."""
        _close_handle(self._handle)


def set_event(name: str) -> None:
    """Set a :class:`NamedEvent`; ``FileNotFoundError`` if no process has one of that name."""
    with _closing(_open_event(_EVENT_MODIFY_STATE, False, name)) as event:
        _checked(_set_event(event))


def set_suspended(pid: int, suspended: bool) -> None:
    """Stop all threads of a process, or let them go on."""
    with _closing(_open_process(_PROCESS_SUSPEND_RESUME, False, pid)) as process:
        status = (_suspend_process if suspended else _resume_process)(process)
    if status < 0:
        raise ctypes.WinError(_error_of_status(status))
