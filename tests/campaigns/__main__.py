"""``make campaign NAME=...``: run one campaign of the catalog, or list them all."""

from __future__ import annotations

import os
import re
import sys

from tests.campaigns.trust.catalog import CAMPAIGN_TARGETS, CAMPAIGNS
from tests.campaigns.trust.step import ROOT, Step


def choices() -> dict[str, Step]:
    """Return the campaigns by name. One without a make target runs at the size that a release requires."""
    descriptions = dict(re.findall(r"(?m)^test-([\w-]+):.*## (.*)", (ROOT / "Makefile").read_text()))
    targets = [Step(name, descriptions[name], f"make --no-print-directory test-{name}") for name in CAMPAIGN_TARGETS]
    return {step.name: step for step in [*CAMPAIGNS, *targets]}


def main(name: str = "list") -> int:
    """Replace this process with the named campaign. For any other name, print the list."""
    known = choices()
    if name in known:
        arguments = known[name].arguments
        os.execvp(arguments[0], arguments)
    print("make campaign NAME=... takes one of:")
    for each in sorted(known):
        print(f"  {each:21} {known[each].description}")
    return 0 if name == "list" else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:2]))
