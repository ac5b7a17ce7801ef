"""Starts the simulation of macOS in every Python process that has this directory on its ``PYTHONPATH``."""

from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

if __name__ == "sitecustomize":
    # The process may be unable to import the package `tests`, so load the module by its path.
    spec = spec_from_file_location("macos", Path(__file__).parents[1] / "macos.py")
    macos = module_from_spec(spec)
    spec.loader.exec_module(macos)
    macos.simulate()
