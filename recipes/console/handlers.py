"""Between HTTP and pages: who may ask, what a request means, and how the answer goes out.

Two kinds of request matter: :class:`PageHandler` shows a page or makes a change, and :class:`EventsHandler` sends a
browser what changes on the pages it shows.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Mapping
from contextlib import aclosing
from datetime import date
from types import TracebackType
from urllib.parse import urlsplit

import orjson
from tornado.iostream import StreamClosedError
from tornado.web import HTTPError, RequestHandler, StaticFileHandler

from kvserver.errors import Code
from recipes._base.error_classification import AUTH_DISABLED_TEXT, STALE_TOKEN_TEXTS
from recipes.client.maintenance import read_snapshot
from recipes.client.types import Json
from recipes.console.live_updates import follow
from recipes.console.options import Options, host_name
from recipes.console.rendering import TOKEN, render
from recipes.console.request_context import Done, Page, Route, Visit
from recipes.console.sessions import Visitor, Visitors
from recipes.console.urls import Query, RequestError, base_path
from recipes.errors import ClientError, RecipeError, UnavailableError

logger = logging.getLogger(__name__)

POLICY = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "worker-src 'self'",
        "style-src 'self'",
        "img-src 'self' data:",
        "connect-src 'self'",
        "form-action 'self'",
        "base-uri 'none'",
        "frame-ancestors 'none'",
    )
)
"""Nothing is loaded from elsewhere, no script stands in a page, and no page of somebody else's shows this one."""

HEADERS = {
    "Content-Security-Policy": POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Cache-Control": "no-store",
}

PREFIX_HEADER = "X-Forwarded-Prefix"
"""What a proxy took off the beginning of the path. Every address that goes to the browser begins with it."""

HEARTBEAT_SECONDS = 15.0
"""An idle stream of events says so often that it lives."""

VIEWS_MAX = 20
"""Pages that one browser follows at a time."""


SIGN_IN_TEXTS = STALE_TOKEN_TEXTS | {"etcdserver: authentication failed, invalid user ID or password"}
"""What the cluster says to somebody who has to sign in, or to do so again."""


class Handler(RequestHandler):
    """What all requests share: the check of the host, headers, and errors as pages."""

    rules: Options
    visitors: Visitors

    def initialize(self, options: Options, visitors: Visitors) -> None:
        self.rules = options
        self.visitors = visitors

    def set_default_headers(self) -> None:
        for name, value in HEADERS.items():
            self.set_header(name, value)
        self.clear_header("Server")

    def check_xsrf_cookie(self) -> None:
        """Refuse a form that is not from a page of ours, by its token and by what the browser says of its origin."""
        origin = self.request.headers.get("Origin")
        if origin is not None and urlsplit(origin).netloc != self.request.host:
            raise RequestError(
                f"This form came from {origin}, and the console is at {self.request.host}. Nothing was changed. "
                "A proxy has to pass on the header Host as the browser sent it.",
                403,
            )
        super().check_xsrf_cookie()

    def prepare(self) -> None:
        host = self.request.headers.get("Host", "")
        if not self.rules.knows_host(host):
            name = host_name(host) or "(no name)"
            raise RequestError(f"This console does not know itself as {name}. Start it with --allow-host {name}.", 421)
        prefix = self.request.headers.get(PREFIX_HEADER, "")
        if base_path(prefix) is None:
            raise RequestError(f"The proxy says {PREFIX_HEADER}: {prefix}. Let it give a path such as /console.")

    @property
    def base(self) -> str:
        """The path below which the browser finds the console; "" without a proxy."""
        return base_path(self.request.headers.get(PREFIX_HEADER, "")) or ""

    def own_address(self, text: str) -> str:
        """Return an address of ours; the first page's for anything that leads elsewhere."""
        first = f"{self.base}/"
        return text if text.startswith(first) and not text.startswith(("//", "/\\")) and text.isprintable() else first

    # who asks

    @property
    def session_cookie(self) -> str:
        """The name of the cookie with the session."""
        return f"{self.settings['cookie_prefix']}-session"

    @property
    def visitor(self) -> Visitor:
        """Who asks."""
        return self.visitors.find(self.get_cookie(self.session_cookie))

    def visit(self, form: Query | None = None) -> Visit:
        """Return the request as pages see it."""
        visitor = self.visitor
        return Visit(self.request.path, Query(self.request.query), visitor, visitor.monitor, form, base=self.base)

    def keep_cookie(self, name: str, value: str, *, seconds: int | None = None) -> None:
        """Give the browser a cookie that no script can read, and that other applications behind a proxy do not get."""
        secure = "https" in (self.request.protocol, self.request.headers.get("X-Forwarded-Proto"))
        self.set_cookie(
            name, value, path=f"{self.base}/", httponly=True, samesite="Lax", secure=secure, max_age=seconds
        )

    # answers

    def show(self, page: Page, visit: Visit) -> None:
        """Answer with a page."""
        self.set_status(page.status)
        self.set_header("Content-Type", "text/html; charset=utf-8")
        notice_cookie = f"{self.settings['cookie_prefix']}-notice"
        notice = self.get_signed_cookie(notice_cookie)
        if notice is not None:
            self.clear_cookie(notice_cookie, path=f"{self.base}/")
        html = render(page, visit, notice=(notice or b"").decode()).html
        self.finish(html.replace(TOKEN, self.xsrf_token.decode()))

    def go_on(self, done: Done) -> None:
        """Lead to the next page, which will say what happened."""
        signed = self.create_signed_value(f"{self.settings['cookie_prefix']}-notice", done.text)
        self.keep_cookie(f"{self.settings['cookie_prefix']}-notice", signed.decode(), seconds=60)
        self.redirect(done.address, status=303)

    async def _send(self, text: bytes) -> None:
        self.write(text)
        await self.flush()

    def write_error(self, status_code: int, **details: object) -> None:
        info = details.get("exc_info")
        error = info[1] if isinstance(info, tuple) else None
        if isinstance(error, ClientError) and error.message in SIGN_IN_TEXTS:
            address = self.own_address(self.base + (self.request.uri or "/"))
            page = sign_in_page(address, form=self._form(), again=bool(self.visitor.user))
        else:
            page = _page_of(error, status_code)
        self.show(page, self.visit())

    def _form(self) -> Query:
        return Query(self.request.body if self.request.method == "POST" else "")

    def log_exception(
        self,
        typ: type[BaseException] | None,
        value: BaseException | None,
        tb: TracebackType | None,
    ) -> None:
        if isinstance(value, RequestError | RecipeError | HTTPError):
            logger.info("%s %s: %s", self.request.method, self.request.path, value)
        else:
            logger.error("%s %s failed", self.request.method, self.request.path, exc_info=value)


class PageHandler(Handler):
    """Shows a page, and makes the change that its form asks for."""

    route: Route

    def initialize(self, options: Options, visitors: Visitors, route: Route | None = None) -> None:
        super().initialize(options, visitors)
        assert route is not None
        self.route = route

    async def get(self) -> None:
        visit = self.visit()
        self.show(await self.route.show(visit), visit)

    async def post(self) -> None:
        if self.route.change is None:
            raise HTTPError(405)
        visit = self.visit(self._form())
        if visit.visitor.refusal:
            visit.monitor.check()  # who has to sign in is asked to, and comes back with the form
            raise RequestError(visit.visitor.refusal, 403)
        answer = await self.route.change(visit)
        if isinstance(answer, Done):
            self.go_on(answer)
        else:
            self.show(answer, visit)


class MissingHandler(Handler):
    """Answers for addresses that no page has."""

    def prepare(self) -> None:
        super().prepare()
        if self.base and self.request.path.startswith(f"{self.base}/"):
            advice = "In nginx, end the address of proxy_pass with a slash."
            raise RequestError(f"The proxy has to take {self.base} off the path. {advice}", 404)
        raise HTTPError(404)


class FileHandler(StaticFileHandler):
    """Our styles, scripts and pictures."""

    def set_default_headers(self) -> None:
        for name, value in {
            **HEADERS,
            "Cache-Control": "no-cache",
        }.items():  # kept for long where the address has a digest
            self.set_header(name, value)


class SnapshotHandler(Handler):
    """Sends a member's data as a file."""

    async def get(self) -> None:
        if self.request.headers.get("Sec-Fetch-Site", "same-origin") not in ("same-origin", "none"):
            raise HTTPError(403)
        monitor = self.visitor.monitor
        member = int(Query(self.request.query).text("member") or "0", 16)
        client = monitor.client_of(member)
        async with aclosing(read_snapshot(client.rpc)) as parts:
            part = await anext(parts)  # what is refused is refused with the first part
            name = re.sub("[^A-Za-z0-9.-]", "_", monitor.name_of(member))
            self.set_header("Content-Type", "application/octet-stream")
            self.set_header("Content-Disposition", f'attachment; filename="{name}-{date.today()}.db"')
            try:
                await self._send(part)
                async for part in parts:
                    await self._send(part)
            except StreamClosedError:
                return  # the browser left
            except ClientError as error:
                logger.warning("the snapshot of %s is cut off: %s", name, error)
                self.request.connection.close()  # type: ignore[union-attr]  # so that the browser sees that it failed


class SignInHandler(Handler):
    """Signing in as a user of the cluster."""

    async def get(self) -> None:
        self.show(sign_in_page(self.own_address(Query(self.request.query).text("next"))), self.visit())

    async def post(self) -> None:
        form = self._form()
        user, address = form.text("user"), self.own_address(form.text("next"))
        kept = Query(form.text("form"))
        try:
            session = await self.visitors.sign_in(user, form.text("password"))
        except ClientError as error:
            if error.message == AUTH_DISABLED_TEXT:
                self.go_on(Done("The cluster has no users: nobody has to sign in.", address))
                return
            if error.message not in SIGN_IN_TEXTS:
                raise
            problem = "The cluster does not know this name with this password."
            self.show(sign_in_page(address, form=kept, user=user, problem=problem), self.visit())
            return
        await self.visitors.sign_out(self.get_cookie(self.session_cookie))
        self.keep_cookie(self.session_cookie, session)
        if kept.names():
            page = Page("resume.html", "Signed in", {"address": address, "fields": kept.items()})
            visitor = self.visitors.find(session)
            self.show(page, Visit("/sign-in", Query(""), visitor, visitor.monitor, base=self.base))
        else:
            self.redirect(address, status=303)


class SignOutHandler(Handler):
    """Signing out."""

    async def post(self) -> None:
        await self.visitors.sign_out(self.get_cookie(self.session_cookie))
        self.clear_cookie(self.session_cookie, path=f"{self.base}/")
        self.redirect(f"{self.base}/", status=303)


class EventsHandler(Handler):
    """The one stream of a browser: what changes on the pages that it shows.

    Each ``view`` of the address is a page: the digest of what the browser has, a colon, and the page's address.
    """

    def initialize(self, options: Options, visitors: Visitors, routes: Mapping[str, Route] | None = None) -> None:
        super().initialize(options, visitors)
        self._routes = routes or {}
        self._tasks: list[asyncio.Task[None]] = []

    async def get(self) -> None:
        views = Query(self.request.query).texts("view")[:VIEWS_MAX]
        self.set_header("Content-Type", "text/event-stream")
        self.set_header("X-Accel-Buffering", "no")  # a proxy in front must not keep the events back
        self._tasks = [asyncio.create_task(self._follow(*view.partition(":")[::2])) for view in views]
        self._tasks.append(asyncio.create_task(self._beat()))
        await asyncio.wait(self._tasks)

    def on_connection_close(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _follow(self, digest: str, address: str) -> None:
        split = urlsplit(address.removeprefix(self.base))
        route = self._routes.get(split.path)
        if route is None:
            return
        visitor = self.visitor
        visit = Visit(split.path, Query(split.query), visitor, visitor.monitor, base=self.base)
        try:
            async with aclosing(follow(route.show, visit, digest, needs_cluster=route.needs_cluster)) as changes:
                async for change in changes:
                    await self._tell(address, change)
        except StreamClosedError:
            pass  # the browser left
        except Exception:
            logger.exception("%s cannot be kept current", address)
            await self._tell(address, {"problem": "the console has a defect here, and its log says more"})

    async def _tell(self, address: str, change: Mapping[str, Json]) -> None:
        text = orjson.dumps({"view": address, **change}).replace(TOKEN.encode(), self.xsrf_token)
        await self._send(b"data: " + text + b"\n\n")

    async def _beat(self) -> None:
        try:
            while True:
                await self._send(b": alive\n\n")
                await asyncio.sleep(HEARTBEAT_SECONDS)
        except StreamClosedError:
            self.on_connection_close()


def sign_in_page(
    address: str, *, form: Query | None = None, user: str = "", problem: str = "", again: bool = False
) -> Page:
    """Return the page on which users of the cluster sign in.

    Args:
        address: Where to go on.
        form: What was about to be sent there; it is kept.
        user: The name, if it was given already.
        problem: Why it did not work.
        again: Whether the visitor had signed in before.
    """
    kept = "" if form is None else form.encode()
    values = {"next": address, "form": kept, "user": user, "problem": problem, "again": again}
    return Page("sign_in.html", "Sign in", values, status=401)


def _page_of(error: BaseException | None, status: int) -> Page:
    """Return the page that says what went wrong, and what to do."""
    heading, text = "This did not work", "The console has a defect here. Its log says more."
    if isinstance(error, RequestError):
        text, status = str(error), error.status
    elif isinstance(error, UnavailableError):
        heading, text, status = "The cluster is unreachable", error.message, 503
    elif isinstance(error, ClientError) and error.code == Code.PERMISSION_DENIED:
        heading, text, status = (
            "You may not do this",
            "None of your roles allows it. See Users for what you may do.",
            403,
        )
    elif isinstance(error, ClientError):
        heading, text, status = "The cluster refused", error.message, 502
    elif isinstance(error, RecipeError):
        text, status = str(error), 409
    elif status == 404:
        heading, text = "There is no such page", "The address may be mistyped, or the page may have moved."
    elif status == 403:
        heading, text = "This form is too old", "Load the page again and repeat the step. Nothing was changed."
    return Page("message.html", heading, {"text": text}, status=status)
