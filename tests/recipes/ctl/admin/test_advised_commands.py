"""The commands that messages advise are run as printed, with names and a namespace that need quoting.

``test_advised_command_sites.py`` fails for a command that has no scenario in ``advice_scenarios.py``.
"""

from __future__ import annotations

import pytest

from recipes import Client
from tests.recipes.ctl.admin.advice_scenarios import SCENARIOS, Operator, Scenario

pytestmark = pytest.mark.slow


@pytest.fixture
def namespace(namespace: str) -> str:
    return f"our {namespace}"


@pytest.mark.asyncio
@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_advised_command_works_as_printed(scenario: Scenario, kv: Client, endpoint: str, namespace: str, caplog):
    operator = Operator(endpoint, namespace, caplog)
    await scenario(kv, operator)
    assert operator.followed == {site.partition(": ")[2] for site in SCENARIOS[scenario]}
