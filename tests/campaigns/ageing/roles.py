"""The services that ``grant-service`` imports. They never run."""

from __future__ import annotations

from recipes import Service
from tests.campaigns.ageing.services import Handled, declare_resident, web_instance
from tests.campaigns.ageing.workload import RESIDENT

web, _ = web_instance("127.0.0.1:80", Handled(), has_handlers=True)

resident = Service(RESIDENT)
declare_resident(resident)
