"""Programs from conda-forge and Debian, in the user's cache directory. No service is installed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

RUNTIME = ("containerd", "runc", "debootstrap")


def install_from_conda(folder: Path, *arguments: str) -> None:
    """Install packages of conda-forge in a new folder."""
    where = [f"--prefix={folder}", "--override-channels", "--channel=conda-forge"]
    subprocess.run(["micromamba", "create", "-qy", *where, *arguments], check=True)


@dataclass(frozen=True)
class Programs:
    """What a trial needs.

    Attributes:
        folder: where they are kept.
        from_conda: packages of conda-forge.
        from_debian: packages of Debian beside those of the container runtime, with the libraries that they need.
    """

    folder: Path
    from_conda: Sequence[str]
    from_debian: Sequence[str]

    @property
    def debian(self) -> Path:
        """Where Debian's packages are unpacked."""
        return self.folder / "debian"

    def install(self) -> None:
        """Download them, unless they are there."""
        if (self.folder / "complete").exists():
            return
        shutil.rmtree(self.folder, ignore_errors=True)
        install_from_conda(self.folder, *self.from_conda)
        with tempfile.TemporaryDirectory() as folder:
            # apt downloads as its own unprivileged user, which needs write access to the folder.
            os.chmod(folder, 0o777)
            subprocess.run(["apt-get", "download", "-qq", *RUNTIME, *self.from_debian], cwd=folder, check=True)
            for package in Path(folder).iterdir():
                subprocess.run(["dpkg", "-x", package, self.debian], check=True)
        (self.folder / "complete").touch()

    def environment(self, home: Path) -> dict[str, str]:
        """Return all their variables; the caller's own may name a real cluster or engine."""
        path = [Path(sys.executable).parent, self.debian / "usr/bin", self.debian / "usr/sbin", self.folder / "bin"]
        return {
            "PATH": ":".join(map(str, [*path, "/usr/sbin", "/usr/bin"])),
            "LD_LIBRARY_PATH": str(self.debian / f"usr/lib/{os.uname().machine}-linux-gnu"),
            "HOME": str(home),
        }

    def small_debian(self, packages: str, script: str) -> Path:
        """Return a root folder with some packages, in which a script has run; the first call downloads it."""
        root, mark = self.folder / "bookworm", self.folder / "bookworm-complete"
        if not mark.exists():
            shutil.rmtree(root, ignore_errors=True)
            command = [self.debian / "usr/sbin/debootstrap", "--variant=minbase", f"--include={packages}", "bookworm"]
            environment = {**os.environ, "DEBOOTSTRAP_DIR": str(self.debian / "usr/share/debootstrap")}
            subprocess.run([*command, root], env=environment, stdout=subprocess.DEVNULL, check=True)
            subprocess.run(["chroot", root, "sh", "-c", f"apt-get clean && {script}"], check=True)
            mark.touch()
        return root
