"""A problem reporter that belongs to a service."""

from recipes._core.problems import ProblemReporter
from recipes._runtime.loggers import get_logger

logger = get_logger("recipes.example")


def reporter_of(svc, subject="the pump") -> ProblemReporter:
    return ProblemReporter(svc._runtime.client, logger, "pump_stopped", subject)
