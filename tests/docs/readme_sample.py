"""Runs the README's sample with the commands that follow it, and checks the output that it promises."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, NamedTuple
from urllib.request import urlopen

from tests.support.embedded import end_servers, server_pid
from tests.support.processes import free_port
from tests.support.waiting import until
from tests.tools.pages import CODE, ROOT


class RunningSample(NamedTuple):
    """The processes of the sample after the last command, and the lines that its program has printed."""

    program_pid: int
    server_pid: int
    output: list[str]


@contextmanager
def running_sample(directory: Path, environment: Mapping[str, str], seconds: int = 60) -> Iterator[RunningSample]:
    """Follow the README in an empty directory, with the ``python`` and ``kvctl`` on the environment's ``PATH``.

    Each step may take ``seconds``. The background commands and the embedded server are killed when the block ends.
    """
    readme = (ROOT / "README.md").read_text()
    blocks = CODE.findall(readme)
    [sample] = [code for kind, code in blocks if kind == "python"]
    (directory / "greeter.py").write_text(sample)
    session = "".join(code for kind, code in blocks if kind == "shell" and "greeter" in code)
    [printed_first] = re.findall(r"Once it has printed `(.*?)` and `(.*?)`", readme)
    [promised] = re.findall(r"It responds with `(.*?)` and `(.*?)`, and prints `(.*?)` and `(.*?)`", readme)
    results = zip(promised[:2], promised[2:], strict=True)
    session = "\n".join([*printed_first, session.replace(" &\n", "\n")])
    session = session.replace("8000", "{0}").replace("8001", "{1}").format(free_port(), free_port())
    leading, discovered, export, serve, register, *others = session.splitlines()
    endpoint = export.removeprefix("export KVCTL_ENDPOINTS=")
    data_dir = (directory / endpoint.removeprefix("embedded:")).resolve()
    environment = {**environment, "KVCTL_ENDPOINTS": endpoint, "KVCTL_COMMAND_TIMEOUT": f"{seconds}s"}
    printed = directory / "greeter.out"

    def output() -> list[str]:
        return printed.read_text().splitlines()

    def expect(line: str) -> None:
        until(lambda: line in output(), lambda: f"the program printed {output()}, but not {line!r}", seconds)

    with ExitStack() as cleanup:

        def start(command: str, stdout: IO[str] | None = None) -> int:
            process = subprocess.Popen(shlex.split(command), stdout=stdout, cwd=directory, env=environment)
            cleanup.callback(process.wait)
            cleanup.callback(process.kill)
            return process.pid

        cleanup.callback(end_servers, data_dir)
        with printed.open("w") as file:
            program_pid = start(serve, file)
        expect(leading)
        start(register)
        expect(discovered)
        for command in others:
            if command.startswith("curl -X POST "):
                promised_response, line = next(results)
                # The main test suite must not need curl.
                with urlopen(command.split()[-1], data=b"", timeout=seconds) as response:
                    assert response.read().decode() == f"{promised_response}\n"
                expect(line)
            else:
                subprocess.run(shlex.split(command), cwd=directory, env=environment, check=True, timeout=seconds)
        yield RunningSample(program_pid, server_pid(data_dir), output())
