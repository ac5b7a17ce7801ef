"""Windows API calls that the standard library lacks. Imported on Windows only; failures raise ``OSError``."""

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
_FILE_SHARE_READ = 0x1
_FILE_SHARE_READ_WRITE_DELETE = 0x7
_FILE_ATTRIBUTE_NORMAL = 0x80
_CREATE_NEW = 1
_OPEN_EXISTING = 3
_OPEN_ALWAYS = 4
_INVALID_HANDLE_VALUE = HANDLE(-1).value
_EVENT_MODIFY_STATE = 0x2
_PROCESS_SUSPEND_RESUME = 0x800
_PROCESS_DUP_HANDLE = 0x40
_PROCESS_SET_QUOTA_AND_TERMINATE = 0x101
_CURRENT_PROCESS = -1
_DUPLICATE_SAME_ACCESS = 0x2
_JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE = 0x2000
_ERROR_SHARING_VIOLATION = 32
_ERROR_LOCK_VIOLATION = 33
_WAIT_OBJECT_0 = 0
_OWNER_ONLY = "D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)(A;OICI;FA;;;OW)"
"""Full access for the system, administrators and the owner, inherited by files; nothing from the parent."""

_kernel = ctypes.WinDLL("kernel32", use_last_error=True)
_security = ctypes.WinDLL("advapi32", use_last_error=True)
_native = ctypes.WinDLL("ntdll")


def _declare(function: Any, result: type, *arguments: type) -> Callable[..., int]:
    function.restype = result
    function.argtypes = arguments
    declared: Callable[..., int] = function
    return declared


_close_handle = _declare(_kernel.CloseHandle, BOOL, HANDLE)
_create_file = _declare(_kernel.CreateFileW, HANDLE, LPCWSTR, DWORD, DWORD, LPVOID, DWORD, DWORD, HANDLE)
_create_directory = _declare(_kernel.CreateDirectoryW, BOOL, LPCWSTR, LPVOID)
_parse_descriptor = _declare(
    _security.ConvertStringSecurityDescriptorToSecurityDescriptorW, BOOL, LPCWSTR, DWORD, LPVOID, LPVOID
)
_local_free = _declare(_kernel.LocalFree, LPVOID, LPVOID)
_set_end_of_file = _declare(_kernel.SetEndOfFile, BOOL, HANDLE)
_lock_file = _declare(_kernel.LockFile, BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD)
_create_event = _declare(_kernel.CreateEventW, HANDLE, LPVOID, BOOL, BOOL, LPCWSTR)
_open_event = _declare(_kernel.OpenEventW, HANDLE, DWORD, BOOL, LPCWSTR)
_set_event = _declare(_kernel.SetEvent, BOOL, HANDLE)
_wait = _declare(_kernel.WaitForSingleObject, DWORD, HANDLE, DWORD)
_open_process = _declare(_kernel.OpenProcess, HANDLE, DWORD, BOOL, DWORD)
_duplicate = _declare(_kernel.DuplicateHandle, BOOL, HANDLE, HANDLE, HANDLE, LPVOID, DWORD, BOOL, DWORD)
_create_job = _declare(_kernel.CreateJobObjectW, HANDLE, LPVOID, LPCWSTR)
_assign_to_job = _declare(_kernel.AssignProcessToJobObject, BOOL, HANDLE, HANDLE)
_query_job = _declare(_kernel.QueryInformationJobObject, BOOL, HANDLE, DWORD, LPVOID, DWORD, LPVOID)
_set_job = _declare(_kernel.SetInformationJobObject, BOOL, HANDLE, DWORD, LPVOID, DWORD)
_terminate_job = _declare(_kernel.TerminateJobObject, BOOL, HANDLE, DWORD)
_suspend_process = _declare(_native.NtSuspendProcess, LONG, HANDLE)
_resume_process = _declare(_native.NtResumeProcess, LONG, HANDLE)
_error_of_status = _declare(_native.RtlNtStatusToDosError, DWORD, LONG)


def _checked(result: int, path: str | None = None) -> int:
    """Return a call's result, or raise ``OSError`` if it failed."""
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


def real_python() -> str:
    """Return the real interpreter's path: a virtual environment's python.exe is only a launcher process."""
    home: str | None = getattr(sys, "_home", None)
    return os.path.join(home, os.path.basename(sys.executable)) if home else sys.executable


def open_shared(path: str, flags: int) -> int:
    """Open a file so that it can be renamed and removed while open, and return its descriptor.

    Args:
        path: the file.
        flags: ``os.open`` flags: ``O_RDONLY`` or ``O_RDWR``, optionally with ``O_CREAT`` and ``O_EXCL``.
    """
    access = _GENERIC_READ | (_GENERIC_WRITE if flags & os.O_RDWR else 0)
    how = _CREATE_NEW if flags & os.O_EXCL else _OPEN_ALWAYS if flags & os.O_CREAT else _OPEN_EXISTING
    handle = _create_file(path, access, _FILE_SHARE_READ_WRITE_DELETE, None, how, _FILE_ATTRIBUTE_NORMAL, None)
    return msvcrt.open_osfhandle(_checked(handle, path), os.O_NOINHERIT)


def open_locked(path: str, *, shared: bool) -> int | None:
    """Open or create a file that others can open only if both share it; return None if that conflicts.

    Unlike a byte lock, a sharing mode is inherited with the handle.
    """
    sharing = _FILE_SHARE_READ if shared else 0
    handle = _create_file(path, _GENERIC_READ, sharing, None, _OPEN_ALWAYS, _FILE_ATTRIBUTE_NORMAL, None)
    if handle == _INVALID_HANDLE_VALUE and ctypes.get_last_error() == _ERROR_SHARING_VIOLATION:
        return None
    return msvcrt.open_osfhandle(_checked(handle, path), os.O_NOINHERIT)


class _SecurityAttributes(ctypes.Structure):
    """``SECURITY_ATTRIBUTES``."""

    _fields_ = (("size", DWORD), ("descriptor", LPVOID), ("inherits_handle", BOOL))


def create_private_directory(path: str) -> None:
    """Create a directory that other users cannot read. ``os.mkdir`` ignores its mode before Python 3.11.10."""
    with _owner_only() as attributes:
        _checked(_create_directory(path, attributes), path)


def create_private_file(path: str) -> int:
    """Create a new file that other users cannot read, whatever its directory allows. Return a descriptor to write."""
    with _owner_only() as attributes:
        handle = _create_file(path, _GENERIC_WRITE, 0, attributes, _CREATE_NEW, _FILE_ATTRIBUTE_NORMAL, None)
        return msvcrt.open_osfhandle(_checked(handle, path), os.O_NOINHERIT)


@contextmanager
def _owner_only() -> Iterator[object]:
    descriptor = LPVOID()
    _checked(_parse_descriptor(_OWNER_ONLY, 1, ctypes.byref(descriptor), None))
    try:
        yield ctypes.byref(_SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False))
    finally:
        _local_free(descriptor)


def end_file_at_cursor(fd: int) -> None:
    """Truncate or extend a file. Unlike ``os.ftruncate`` it writes no zeros, though new bytes read as zero."""
    _checked(_set_end_of_file(msvcrt.get_osfhandle(fd)))


def try_lock_byte(fd: int, offset: int) -> bool:
    """Lock one byte of a file until it is closed; return False if the byte is already locked."""
    locked = _lock_file(msvcrt.get_osfhandle(fd), offset, 0, 1, 0)
    if not locked and ctypes.get_last_error() == _ERROR_LOCK_VIOLATION:
        return False
    return bool(_checked(locked))


class NamedEvent:
    """An auto-reset event that the same user's other processes can set with :func:`set_event`."""

    def __init__(self, name: str) -> None:
        self._handle = _checked(_create_event(None, False, False, name))

    def take(self) -> bool:
        """Return whether the event was set, and clear it."""
        return _wait(self._handle, 0) == _WAIT_OBJECT_0

    def close(self) -> None:
        """Close the event and release its name."""
        _close_handle(self._handle)


def set_event(name: str) -> None:
    """Set a :class:`NamedEvent`; raise ``FileNotFoundError`` if none has that name."""
    with _closing(_open_event(_EVENT_MODIFY_STATE, False, name)) as event:
        _checked(_set_event(event))


def set_suspended(pid: int, suspended: bool) -> None:
    """Suspend or resume all threads of a process."""
    with _closing(_open_process(_PROCESS_SUSPEND_RESUME, False, pid)) as process:
        status = (_suspend_process if suspended else _resume_process)(process)
    if status < 0:
        raise ctypes.WinError(_error_of_status(status))


def share_descriptor(fd: int, pid: int) -> int:
    """Duplicate an open file's handle into another process, and return the new handle."""
    theirs = HANDLE()
    with _closing(_open_process(_PROCESS_DUP_HANDLE, False, pid)) as process:
        ours = msvcrt.get_osfhandle(fd)
        _checked(_duplicate(_CURRENT_PROCESS, ours, process, ctypes.byref(theirs), 0, False, _DUPLICATE_SAME_ACCESS))
    return theirs.value or 0


class _JobLimits(ctypes.Structure):
    """``JOBOBJECT_EXTENDED_LIMIT_INFORMATION``."""

    KIND = 9
    _fields_ = (
        ("times", ctypes.c_int64 * 2),
        ("flags", DWORD),
        ("working_set", ctypes.c_size_t * 2),
        ("processes", DWORD),
        ("affinity", ctypes.c_size_t),
        ("priorities", DWORD * 2),
        ("io", ctypes.c_uint64 * 6),
        ("memory", ctypes.c_size_t * 4),
    )


class _JobAccounting(ctypes.Structure):
    """``JOBOBJECT_BASIC_ACCOUNTING_INFORMATION``."""

    KIND = 1
    _fields_ = (("times", ctypes.c_int64 * 4), ("totals", DWORD * 2), ("active", DWORD), ("terminated", DWORD))


class JobObject:
    """A job object: processes and their descendants, killed when this process exits unless released."""

    def __init__(self) -> None:
        self._handle = _checked(_create_job(None, None))
        self._limit(_JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE)

    def add(self, pid: int) -> None:
        """Add a process and its future children to the job."""
        with _closing(_open_process(_PROCESS_SET_QUOTA_AND_TERMINATE, False, pid)) as process:
            _checked(_assign_to_job(self._handle, process))

    def process_count(self) -> int:
        """Return the number of running processes."""
        counts = _JobAccounting()
        _checked(_query_job(self._handle, counts.KIND, ctypes.byref(counts), ctypes.sizeof(counts), None))
        return int(counts.active)

    def kill(self, status: int) -> None:
        """Terminate all processes with this exit status."""
        _checked(_terminate_job(self._handle, status))

    def release(self) -> None:
        """Close the job and leave its processes running. Must be the last call."""
        with _closing(self._handle):
            self._limit(0)

    def _limit(self, flags: int) -> None:
        limits = _JobLimits(flags=flags)
        _checked(_set_job(self._handle, limits.KIND, ctypes.byref(limits), ctypes.sizeof(limits)))
