"""Delays the import of what only a started service needs.

``Runtime.prepare`` uses this module first, and so imports it on the caller's thread.
"""

import traceback

from recipes.service.admission import Admission
from recipes.service.handler_loops import HandlerLoops
from recipes.service.monitoring.certificate_monitor import CertificateMonitor
from recipes.service.monitoring.loop_watchdog import LoopWatchdog
from recipes.service.monitoring.problem_record import ProblemRecord
from recipes.service.startup_report import (
    report_bare_fork,
    report_late,
    report_shutdown_limits,
    report_start,
    report_unregistered,
)
from recipes.service.topics.broadcast import BroadcastLoops
from recipes.service.topics.subscription_record import create_groups, wait_for_kinds

__all__ = [
    "Admission",
    "BroadcastLoops",
    "CertificateMonitor",
    "HandlerLoops",
    "LoopWatchdog",
    "ProblemRecord",
    "create_groups",
    "report_bare_fork",
    "report_late",
    "report_shutdown_limits",
    "report_start",
    "report_unregistered",
    "wait_for_kinds",
]

# Python 3.15 imports a module when it formats its first traceback. Trigger that import now, so that it does not happen
# during a shutdown.
traceback.format_exception(Exception())
