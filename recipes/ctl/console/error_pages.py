"""The pages that are shown when a request fails or the user must sign in."""

from __future__ import annotations

from dataclasses import replace

from kvserver import errors
from kvserver.errors import Code
from recipes._runtime.error_classification import is_definite_failure, needs_sign_in
from recipes.ctl.console.request_context import Page, RequestContext, Route
from recipes.ctl.console.urls import Query, RequestError
from recipes.errors import ClientError, CompactedError, OutcomeUnknownError, RecipeError, is_outage

EXPLANATIONS = {
    errors.FutureRevisionError.message: "That revision does not exist yet. The overview shows the current revision.",
    errors.BadPeerUrlsError.message: (
        "Enter each peer URL with its scheme, host and port, and without a path, such as http://10.0.0.4:2380."
    ),
    errors.PeerUrlExistsError.message: "Another member has this peer URL. Enter the URL of the new member.",
    errors.InvalidAuthManagementError.message: (
        "While authentication is enabled, the user root must exist and keep the role root. To lock that user out, "
        "change its password."
    ),
}
"""Replacements for those of etcd's messages that name neither the cause nor the remedy."""


def requires_sign_in(error: BaseException | None) -> bool:
    """Return whether the cluster has rejected a request because the user must sign in."""
    return isinstance(error, ClientError) and needs_sign_in(error.message)


async def form_again(route: Route, ctx: RequestContext, error: RequestError | RecipeError) -> Page:
    """Return a page that shows a form again after its action has failed, with the user's input and the error."""
    failure = error_page(error, 500)
    text = str(failure.values["text"])
    problem = text if isinstance(error, RequestError) else f"{failure.title}: {text}"
    if route.show_draft is not None:
        return replace(route.show_draft(ctx), problem=problem, status=failure.status)
    retry = replace(failure, values={"text": text, "fields": ctx.form.items()})
    if failure.status == 503:
        return retry
    try:
        return replace(await route.show(ctx), problem=problem, status=failure.status)
    except (RequestError, RecipeError):
        # Rendering the form's own page has failed too. Return the error page of the failed action, because the user
        # needs to see the action's error and not this second error.
        return retry


def sign_in_page(
    address: str, *, form: Query | None = None, user: str = "", problem: str = "", again: bool = False
) -> Page:
    """Return the sign-in page.

    Args:
        address: The URL to continue to.
        form: A pending form to resubmit after the sign-in.
        user: The user name to prefill.
        problem: The error of the previous attempt.
        again: Whether the user was signed in before.
    """
    kept = "" if form is None else form.encode()
    fields = [] if form is None else form.items()
    values = {"next": address, "form": kept, "fields": fields, "user": user, "problem": problem, "again": again}
    return Page("sign_in.html", "Sign in", values, status=401)


def error_page(error: BaseException | None, status: int) -> Page:
    """Return the error page for an exception or a status code."""
    heading = "Request failed"
    text = "Internal error. See the console's log."
    if isinstance(error, RequestError):
        text = str(error)
        status = error.status
    elif isinstance(error, OutcomeUnknownError):
        heading = "The change may or may not have been made"
        text = error.message
        status = 503
    elif isinstance(error, ClientError) and is_outage(error):
        heading = "The cluster is unreachable"
        text = error.message
        status = 503
    elif isinstance(error, ClientError) and error.code == Code.PERMISSION_DENIED:
        heading = "Permission denied"
        status = 403
        text = "None of your roles allows this. See Users for your permissions."
        if advice := error.message.partition("permission denied: ")[2]:
            text += f" {advice[0].upper()}{advice[1:]}"
    elif isinstance(error, CompactedError):
        heading = "This revision has been compacted"
        text = "Its values can no longer be viewed, compared or restored. A key's page lists the versions that remain."
        status = 409
    elif isinstance(error, ClientError):
        heading = "The cluster rejected the request"
        text = EXPLANATIONS.get(error.message, error.message)
        status = 409 if is_definite_failure(error.code, error.message) else 502
    elif isinstance(error, RecipeError):
        text = str(error)
        status = 409
    elif status == 404:
        heading = "Page not found"
        text = "The URL may be mistyped, or the page may have moved."
    elif status == 403:
        heading = "This form has expired"
        text = "Reload the page and try again. Nothing was changed."
    return Page("message.html", heading, {"text": text, "fields": []}, status=status)
