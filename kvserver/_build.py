"""Build steps that add two files to the package. Only setuptools loads this file.

One has the commit, for ``kvserver --version``. The other is the manual's index of messages, to which errors point.
"""

from pathlib import Path
from runpy import run_path

from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

MESSAGE_INDEX = "docs/reference/messages.md"


def stamp(root: str) -> None:
    """Write the commit ID into the copy of the package under ``root``."""
    module = run_path("kvserver/commit.py")
    Path(root, "kvserver", module["STAMP"]).write_text(module["commit"]() + "\n")


class StampedBuild(build_py):
    def run(self) -> None:
        super().run()
        # An editable install needs no commit file and no copy of the message index, because it reads both from its
        # checkout.
        if not self.editable_mode:
            stamp(self.build_lib)
            self._add_message_index()

    def _add_message_index(self) -> None:
        # The message index may be missing, because a container build may have copied only the Python packages.
        if Path(MESSAGE_INDEX).exists():
            target = Path(self.build_lib, "kvserver", MESSAGE_INDEX)
            self.mkpath(str(target.parent))
            self.copy_file(MESSAGE_INDEX, str(target))


class StampedSources(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        # setuptools adds the top-level test files, which cannot run without the rest of the checkout.
        sources = [file for file in files if Path(file).parts[0] != "tests"]
        super().make_release_tree(base_dir, [*sources, "CHANGELOG.md", MESSAGE_INDEX])
        stamp(base_dir)
