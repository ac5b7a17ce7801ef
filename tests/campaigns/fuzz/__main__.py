"""Runs each target under atheris, in a process of its own, and reports the inputs that crash or hang it.

It saves such an input in ``build/fuzz``, and prints the command that repeats it. The test suite runs the same targets
on seeded mutations, without atheris.
"""

from __future__ import annotations

import argparse
import io
import logging
import multiprocessing
import os
import re
import sys
import tempfile
from contextlib import redirect_stderr
from hashlib import sha256
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from tests.campaigns.summary import print_summary

NAMES = ("http2", "hpack", "json", "peer", "wal")
"""The keys of ``targets.TARGETS``, which must not be imported before atheris can instrument it."""
HANG_SECONDS = 20
FINDINGS = Path("build/fuzz")


def fuzz(name: str, seconds: int, seed: int, directory: Path) -> None:
    """Fuzz one target, with its output in ``directory``. libFuzzer ends the process."""
    import atheris

    from tests.campaigns.fuzz.targets import TARGETS

    with (directory / "output").open("w") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
    corpus = directory / "corpus"
    corpus.mkdir()
    for number, data in enumerate(TARGETS[name].seeds):
        (corpus / str(number)).write_bytes(data)
    logging.disable(logging.CRITICAL)
    flags = {
        "max_total_time": seconds,
        "seed": seed,
        "timeout": HANG_SECONDS,
        "artifact_prefix": f"{FINDINGS / name}-",
        "print_final_stats": 1,
    }

    def check(data: bytes) -> None:
        try:
            TARGETS[name].check(data)
        except Exception as error:
            # Save the input here, because libFuzzer saves only inputs that hang. Its failure handler runs at exit,
            # which a forked process skips.
            path = FINDINGS / f"{name}-crash-{sha256(data).hexdigest()[:16]}"
            path.write_bytes(data)
            print(f"{type(error).__name__} for the input in {path}", flush=True)
            raise

    atheris.Setup([name, str(corpus), *(f"-{flag}={value}" for flag, value in flags.items())], check)
    atheris.Fuzz()


def run(name: str, seconds: int, seed: int) -> tuple[int, bool]:
    """Fuzz one target in a forked process; return the number of inputs, and whether all passed."""
    with tempfile.TemporaryDirectory() as directory:
        child = multiprocessing.get_context("fork").Process(target=fuzz, args=(name, seconds, seed, Path(directory)))
        child.start()
        child.join()
        output = Path(directory, "output").read_text(errors="replace")
    inputs = sum(map(int, re.findall(r"number_of_executed_units: (\d+)", output)))
    edges = max(map(int, re.findall(r" cov: (\d+)", output)), default=0)
    print(f"{name}: {inputs:,} inputs covered {edges:,} edges", flush=True)
    if child.exitcode:
        print(*[line for line in output.splitlines() if not line.startswith("#")][-50:], sep="\n")
        print(f"To repeat it: python -m {__package__} {name} --replay FILE", flush=True)
    return inputs, child.exitcode == 0


def main() -> int:
    """Run the campaign and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", nargs="?", choices=NAMES, help="default: all")
    parser.add_argument("--seconds", type=int, default=120, help="for each target")
    parser.add_argument("--seed", type=int, default=0, help="default: random")
    parser.add_argument("--replay", type=Path, metavar="FILE", help="check one saved input, without atheris")
    options = parser.parse_args()
    if options.replay:
        if not options.target:
            parser.error("--replay needs a target")
        from tests.campaigns.fuzz.targets import TARGETS

        TARGETS[options.target].check(options.replay.read_bytes())
        return 0
    if find_spec("atheris") is None:
        parser.error("atheris is not installed; run: pip install -e '.[fuzz]'")
    import atheris

    # Instrument once for all targets, because it takes 20 seconds. Hide stderr, where atheris lists every module.
    with redirect_stderr(io.StringIO()), atheris.instrument_imports(include=["kvserver"]):
        import_module("tests.campaigns.fuzz.targets")
    FINDINGS.mkdir(parents=True, exist_ok=True)
    results = [run(name, options.seconds, options.seed) for name in NAMES if options.target in (None, name)]
    failures = sum(not has_passed for _, has_passed in results)
    inputs = sum(count for count, _ in results)
    print_summary(f"{inputs:,} inputs to {len(results)} parsers; {failures} crashed, hung or leaked")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
