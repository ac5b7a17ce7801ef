"""Names the defaults that are risky in production, as far as the declarations reveal them."""

from __future__ import annotations

from recipes.ctl.admin.plan.findings import Advice
from recipes.service.omitted_arguments import Argument, OmittedArguments

_RISKS_AND_REMEDIES: dict[Argument, tuple[str, str]] = {
    "handler_timeout": ("a call that hangs is never stopped", "Pass timeout=, or timeout=None to accept that."),
    "lock_timeout": ("a call may wait for the lock forever", "Pass timeout=, or timeout=None to accept that."),
}


def advice_on(omitted: OmittedArguments) -> list[Advice]:
    """Return one item for each argument that some declaration omits."""
    return [
        Advice(argument, sorted(omitted.subjects[argument]), risk, remedy)
        for argument, (risk, remedy) in _RISKS_AND_REMEDIES.items()
        if argument in omitted.subjects
    ]
