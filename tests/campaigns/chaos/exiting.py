"""A process that exits while its daemon threads hold locks, and the check of what the next holders see.

    python -m tests.campaigns.chaos.exiting ENDPOINTS DIRECTORY

Each thread appends to a file named after its lock, while the campaign waits for that lock. An exit hook keeps the
process alive after the library's own hook has run. One thread checks ``lost`` before each write, so at most one write
may follow the handover. The other never checks, so its lock must stay until the lease expires.
"""

from __future__ import annotations

import asyncio
import atexit
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from recipes import Client

CAREFUL, CARELESS = HOLDERS = ("careful", "careless")

TTL = 10
"""A lease has more than half of it left at any time, which outlasts the exit hook even on a slow machine."""

HOOK_SECONDS = 1.0
WRITE_SECONDS = 0.02


async def check(kv: Client, endpoints: str, directory: Path) -> list[str]:
    """Run the process, take its locks, and return the violations."""
    from recipes import Lock

    await asyncio.to_thread(directory.mkdir)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, endpoints, str(directory), stdin=asyncio.subprocess.PIPE
    )
    assert process.stdin is not None

    sizes: dict[str, int] = {}

    async def take_over(holder: str) -> None:
        async with Lock(kv, _lock_name(directory, holder), ttl=60):
            sizes[holder] = (directory / holder).stat().st_size

    try:
        while not all((directory / holder).exists() for holder in HOLDERS):
            if process.returncode is not None:
                return [f"error: {directory.name} exited with {process.returncode} before it held its locks"]
            await asyncio.sleep(WRITE_SECONDS)
        async with asyncio.TaskGroup() as group:
            waiters = [group.create_task(take_over(holder)) for holder in HOLDERS]
            process.stdin.close()
            await process.wait()
            # The process has exited, so another holder may now take over its locks without violating mutual exclusion.
            for waiter in waiters:
                waiter.cancel()
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
    late = {holder: (directory / holder).stat().st_size - size for holder, size in sizes.items()}
    return [
        f"exit: the {holder} thread made {writes} writes beside the next holder"
        for holder, writes in late.items()
        if writes > (1 if holder == CAREFUL else 0)
    ]


def _lock_name(directory: Path, holder: str) -> str:
    return f"{directory.name}/{holder}"


def main(endpoints: str, directory: Path) -> None:
    """Hold the locks until standard input ends."""
    # Exit hooks run in reverse order. This one is registered before the library's hook, so it runs after that hook.
    atexit.register(time.sleep, HOOK_SECONDS)

    from recipes import sync

    kv = sync.Client(endpoints, timeout=60)

    def work(holder: str) -> None:
        with sync.Lock(kv, _lock_name(directory, holder), ttl=TTL) as held, (directory / holder).open("ab", 0) as file:
            while holder == CARELESS or not held.lost.is_set():
                file.write(b"x")
                time.sleep(WRITE_SECONDS)

    for holder in HOLDERS:
        threading.Thread(target=work, args=(holder,), daemon=True).start()
    sys.stdin.read()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
