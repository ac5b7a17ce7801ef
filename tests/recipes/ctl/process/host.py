"""Runs a program, without a server: ``python -m tests.recipes.ctl.process.host PROGRAM...``."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from typing import BinaryIO

from recipes.ctl.core.commands import Command
from recipes.ctl.core.invocation import Invocation, system_streams
from recipes.ctl.process.supervisor import ProgramSupervisor

HOST = (sys.executable, "-m", "tests.recipes.ctl.process.host")


def supervisor_on(streams: tuple[BinaryIO, BinaryIO, BinaryIO]) -> ProgramSupervisor:
    """Return a supervisor whose programs have these streams."""
    command = Command("host", "")
    return ProgramSupervisor(Invocation(command, command.flag_set(), [], [], streams, os.environ))


async def main() -> int:
    async with supervisor_on(system_streams()) as programs:
        return (await programs.run(sys.argv[1:])).code


if __name__ == "__main__":
    code = asyncio.run(main())
    if code == 128 + signal.SIGINT:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    sys.exit(code)
