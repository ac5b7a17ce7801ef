"""An HTTP client for the console that runs no scripts: it follows links and submits forms."""

from __future__ import annotations

import html
import re
from dataclasses import dataclass
from http.cookies import SimpleCookie
from urllib.parse import urlencode, urljoin

from tornado.httpclient import AsyncHTTPClient, HTTPResponse
from tornado.httputil import HTTPHeaders

from tests.support.waiting import SECONDS_MAX

_FORM = r'<form method="post"(.*?)>(.*?)</form>'


@dataclass(frozen=True, slots=True)
class Form:
    """A form of a page: where it goes, and what its fields hold."""

    action: str
    fields: dict[str, str]


class FormClient:
    """Keeps cookies as a browser does.

    Args:
        url: the console's.

    Attributes:
        body: The page that was shown last.
        status: Its status.
        headers: What came with it.
        path: Its address.
    """

    def __init__(self, url: str) -> None:
        self.url = url
        self._client = AsyncHTTPClient()
        self.cookies: dict[str, str] = {}
        self.body = ""
        self.status = 0
        self.path = "/"
        self.headers = HTTPHeaders()

    @property
    def text(self) -> str:
        """What a person reads on the page: markup taken off, runs of spaces as one."""
        plain = re.sub(r"<(title|script|style).*?</\1>|<[^>]*>", " ", self.body, flags=re.DOTALL)
        return re.sub(r"\s+", " ", html.unescape(plain))

    async def get(self, path: str, **headers: str) -> str:
        """Open a page; answers its text."""
        return await self._fetch("GET", path, None, headers)

    async def send(self, form: Form, *, headers: dict[str, str] | None = None, **typed: str) -> str:
        """Send a form with something typed into its fields; answers the text of the page that follows."""
        return await self._fetch("POST", form.action, urlencode({**form.fields, **typed}), headers or {})

    def forms(self, action: str = "") -> list[Form]:
        """Return the forms of the page whose address begins so."""
        forms = []
        for found in re.finditer(_FORM, self.body, re.DOTALL):
            target = re.search(r'action="(.*?)"', found[1])
            address = html.unescape(target[1]) if target else self.path
            fields = dict(re.findall(r'<input type="hidden" name="(.*?)" value="(.*?)">', found[2]))
            fields |= dict(re.findall(r'<textarea name="(.*?)".*?>\n(.*?)</textarea>', found[2], re.DOTALL))
            if address.startswith(action):
                forms.append(Form(address, {name: html.unescape(value) for name, value in fields.items()}))
        return forms

    def form(self, action: str) -> Form:
        """Return the first of them."""
        found = self.forms(action)
        assert found, f"no form for {action!r} in:\n{self.body}"
        return found[0]

    async def press(self, label: str, **typed: str) -> str:
        """Type into the form of the first button with this label, and press that button."""
        form = next((form for text, form in self.buttons() if text == label), None)
        assert form is not None, f"no button {label!r} in:\n{self.text}"
        return await self.send(form, **typed)

    def buttons(self) -> list[tuple[str, Form]]:
        """Return the label of each button, and what a browser sends for it. That has CRLF line endings."""
        found = []
        for form, markup in zip(self.forms(), re.findall(_FORM, self.body, re.DOTALL), strict=True):
            fields = {name: re.sub(r"\r\n|\r|\n", "\r\n", value) for name, value in form.fields.items()}
            for attributes, label in re.findall(r"<button(.*?)>(.*?)</button>", markup[1]):
                given = {name: html.unescape(value) for name, value in re.findall(r'(\w+)="(.*?)"', attributes)}
                own = {given["name"]: given["value"]} if "name" in given else {}
                found.append((label, Form(given.get("formaction", form.action), fields | own)))
        return found

    def links(self, beginning: str) -> list[str]:
        """Return where the links of the page lead whose address begins so."""
        found = [html.unescape(address) for address in re.findall(r'href="(.*?)"', self.body)]
        return [address for address in found if address.startswith(beginning)]

    def link(self, beginning: str) -> str:
        """Return the first of them."""
        found = self.links(beginning)
        assert found, f"no link to {beginning!r} in:\n{self.body}"
        return found[0]

    async def download(self, path: str) -> bytes:
        """Return a file."""
        answer = await self._request("GET", path, None, {})
        assert answer.code == 200
        return answer.body

    async def _fetch(self, method: str, path: str, body: str | None, headers: dict[str, str]) -> str:
        for _ in range(5):
            answer = await self._request(method, path, body, headers)
            if answer.code != 303:
                self.body, self.status, self.path = answer.body.decode(), answer.code, path
                self.headers = answer.headers
                return self.body
            method, path, body = "GET", urljoin(path, answer.headers["Location"]), None
        raise AssertionError("it leads from page to page")

    async def _request(self, method: str, path: str, body: str | None, headers: dict[str, str]) -> HTTPResponse:
        cookie = "; ".join(f"{name}={value}" for name, value in self.cookies.items())
        answer = await self._client.fetch(
            urljoin(self.url, path),
            method=method,
            body=body,
            headers={"Cookie": cookie, **headers},
            follow_redirects=False,
            raise_error=False,
            request_timeout=SECONDS_MAX,
        )
        for line in answer.headers.get_list("Set-Cookie"):
            for name, morsel in SimpleCookie(line).items():
                if morsel.value:
                    self.cookies[name] = morsel.coded_value
                else:
                    self.cookies.pop(name, None)
        return answer
