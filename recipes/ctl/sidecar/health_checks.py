"""The health check of ``--check``: an HTTP request, a TCP connection or a command."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import partial

from recipes._runtime.loggers import get_logger
from recipes.ctl.core.exit_codes import bad_args
from recipes.ctl.process.supervisor import ProgramSupervisor
from recipes.ctl.process.system import through_shell
from recipes.discovery.network_check import NetworkCheck, Probe, shown_target
from recipes.discovery.own_address import lacks_port

logger = get_logger(__name__)

OUTPUT_BYTES = 300
"""How much of a failed command's output is shown."""


def external_check(
    text: str, address: str, seconds: float, programs: ProgramSupervisor, environ: Mapping[str, str]
) -> Probe:
    """Return the health check that ``--check`` specifies.

    Args:
        text: A URL, ``tcp``, or a shell command.
        address: The address that ``tcp`` connects to.
        seconds: The timeout for each check.
        programs: The supervisor that runs the command.
        environ: Additional environment variables for the command.

    Raises:
        CommandError: ``text`` is not a valid check.
    """
    if text.lower() != "tcp" and not re.match(r"\w+://|https?$|[\w.-]*:\d+(/|$)", text):
        return Probe(partial(_run, programs, text, environ), seconds, "--check", logger)
    try:
        return NetworkCheck(text, address, seconds, "--check", logger)
    except ValueError as error:
        if text.lower() == "tcp" and lacks_port(address):
            raise bad_args(f"--address {shown_target(address)} has no port for --check tcp: add --port") from None
        raise bad_args(f"--check {shown_target(text)}: {error}, or a command") from None


async def _run(programs: ProgramSupervisor, line: str, environ: Mapping[str, str]) -> str:
    ended = await programs.run(through_shell(line), environ=environ, quiet=True, tail_bytes=OUTPUT_BYTES, kill_after=0)
    return " ".join((f"exit code {ended.code}", *ended.tail.decode(errors="replace").split())) if ended.code else ""
