"""``python -m tests.platforms.arm64``: run the README's sample on 64-bit ARM, emulated by qemu.

The program, ``kvctl`` and the embedded server all use Python and wheels for ARM. qemu translates their instructions
and passes their system calls to the host's kernel, so this says nothing about ARM's speed or its memory ordering.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from tests.campaigns.summary import print_summary
from tests.docs.readme_sample import running_sample
from tests.platforms import pythons

STEP_SECONDS_MAX = 300
"""An emulated Python needs several CPU-seconds for its imports, which can take minutes on a busy machine."""

ELF_MAGIC = b"\x7fELF"
ELF_MACHINE = slice(18, 20)
AARCH64 = (183).to_bytes(2, "little")


def loaded_binaries(pid: int) -> dict[Path, bytes]:
    """Return the architecture of each program and library that a process has loaded, as its ELF header gives it."""
    mappings = [line.split(maxsplit=5) for line in Path(f"/proc/{pid}/maps").read_text().splitlines()]
    binaries = {}
    for path in {Path(fields[5]) for fields in mappings if len(fields) == 6}:
        if path.is_file():
            with path.open("rb") as file:
                header = file.read(ELF_MACHINE.stop)
            if header.startswith(ELF_MAGIC):
                binaries[path] = header[ELF_MACHINE]
    return binaries


def check_architecture(name: str, pid: int) -> None:
    """Exit unless a process runs in the emulator, and all the other machine code that it has loaded is for ARM."""
    executable = Path(f"/proc/{pid}/exe").readlink()
    if executable.name != pythons.ARM64_EMULATOR:
        sys.exit(f"{name} is not emulated: it runs {executable}")
    binaries = loaded_binaries(pid)
    del binaries[executable]
    if set(binaries.values()) != {AARCH64}:
        sys.exit(f"{name} has not loaded only code for aarch64: {binaries}")
    print(f"{name} runs in {executable.name}, and its {len(binaries)} binaries are all for aarch64")


def main() -> None:
    try:
        python = pythons.arm64()
    except pythons.SetupError as error:
        sys.exit(str(error))
    with (
        tempfile.TemporaryDirectory() as directory,
        running_sample(Path(directory), python.environment, STEP_SECONDS_MAX) as sample,
    ):
        print(f"the program printed {sample.output}")
        check_architecture("the program", sample.program_pid)
        check_architecture("the embedded server", sample.server_pid)
    print_summary("the README's sample ran with its embedded server")


if __name__ == "__main__":
    main()
