"""Build steps that write the commit into the package, for ``kvserver --version``. Only setuptools loads this file."""

from pathlib import Path
from runpy import run_path

from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist


def stamp(root: str) -> None:
    """Write the commit ID into the copy of the package under ``root``."""
    module = run_path("kvserver/commit.py")
    Path(root, "kvserver", module["STAMP"]).write_text(module["commit"]() + "\n")


class StampedBuild(build_py):
    def run(self) -> None:
        super().run()
        if not self.editable_mode:  # an editable install follows its checkout
            stamp(self.build_lib)


class StampedSources(sdist):
    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        # setuptools adds the top-level test files, which cannot run without the rest of the checkout.
        sources = [file for file in files if Path(file).parts[0] != "tests"]
        super().make_release_tree(base_dir, [*sources, "CHANGELOG.md"])
        stamp(base_dir)
