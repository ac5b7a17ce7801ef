"""Delays the import of what only a started service needs.

``Runtime.prepare`` uses this module first, and so imports it on the caller's thread.
"""

import traceback

from recipes.service.admission import Admission as Admission
from recipes.service.handler_loops import HandlerLoops as HandlerLoops
from recipes.service.monitoring.certificate_monitor import CertificateMonitor as CertificateMonitor
from recipes.service.monitoring.loop_watchdog import LoopWatchdog as LoopWatchdog
from recipes.service.monitoring.problem_record import ProblemRecord as ProblemRecord
from recipes.service.startup_report import report_bare_fork as report_bare_fork
from recipes.service.startup_report import report_late as report_late
from recipes.service.startup_report import report_shutdown_limits as report_shutdown_limits
from recipes.service.startup_report import report_start as report_start
from recipes.service.startup_report import report_unregistered as report_unregistered
from recipes.service.topics.broadcast import BroadcastLoops as BroadcastLoops
from recipes.service.topics.subscription_record import create_groups as create_groups
from recipes.service.topics.subscription_record import wait_for_kinds as wait_for_kinds

# Python 3.15 imports a module when it formats its first traceback. Trigger that import now, so that it does not happen
# during a shutdown.
traceback.format_exception(Exception())
