"""Who may ask the console for what."""

from __future__ import annotations

import pytest

from recipes import Client
from recipes.ctl.console.options import Options
from recipes.ctl.console.pages import ROUTES
from recipes.ctl.console.server import Console
from recipes.ctl.inventory.alerts.connection import ClusterAccess
from tests.recipes.ctl.console.form_client import Form, FormClient

pytestmark = [pytest.mark.slow, pytest.mark.asyncio, pytest.mark.one_server_suffices]


async def test_console_rejects_an_unknown_host_header(console: Console, ann: FormClient) -> None:
    await ann.get("/", Host="somebody-elses.example")
    assert ann.status == 421
    assert "--allow-host somebody-elses.example" in ann.text
    for host in (f"localhost:{console.port}", "127.0.0.1", "[::1]:1"):
        await ann.get("/", Host=host)
        assert ann.status == 200


async def test_only_visitors_with_the_token_act_with_the_consoles_credentials(
    kv: Client, endpoint: str, namespace: str
) -> None:
    await kv.put("k", "card-4111")
    options = Options(port=0, token="t0ken", allow_writes=True)
    async with Console(ClusterAccess((endpoint,), timeout=30), options) as console:
        stranger = FormClient(console.url)
        for path in (*(route.path for route in ROUTES), "/events", "/members/snapshot"):
            await stranger.get(f"{path}?key={namespace}k&token=wr%F6ng")
            assert (stranger.status, "card-4111" in stranger.body) == (401, False)
        xsrf = stranger.form("/sign-in").fields["_xsrf"]
        await stranger.send(Form(f"/keys/edit?key={namespace}new", {"_xsrf": xsrf}), value="x", step="write")
        assert (stranger.status, await kv.get("new")) == (401, None)
        assert "nobody can sign in: open the address" in await stranger.press("Sign in", user="ann", password="x")

        operator = FormClient(console.url)
        assert "card-4111" in await operator.get(f"/keys?key={namespace}k&token=t0ken")
        assert "t0ken" not in operator.path
        for_the_browser = console.url_with_token(single_use=True)
        for visitor, status in ((FormClient(console.url), 200), (stranger, 401)):
            await visitor.get(for_the_browser)
            assert visitor.status == status


async def test_csp_forbids_external_resources_and_inline_scripts(ann: FormClient) -> None:
    await ann.get("/")
    policy = ann.headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    for word in ("http://", "https://", "<style", "onclick", "<script>"):
        assert word not in ann.body.replace("http://127.0.0.1", "")
    assert "HttpOnly" in ann.headers["Set-Cookie"]


async def test_console_write_requires_xsrf_token_and_same_origin(kv: Client, ann: FormClient, namespace: str) -> None:
    await kv.put("k", "one")
    await ann.get(f"/keys/edit?key={namespace}k")
    form = ann.form("/keys/edit")
    without = Form(form.action, {**form.fields, "_xsrf": ""})
    await ann.send(without, value="two", step="write")
    assert ann.status == 403
    await ann.send(form, headers={"Origin": "https://somebody-elses.example"}, value="two", step="write")
    assert ann.status == 403
    assert "Nothing was changed" in ann.text
    stranger = FormClient(ann.url)
    await stranger.send(form, value="two", step="write")
    assert stranger.status == 403
    assert (await kv.get("k")).text == "one"  # type: ignore[union-attr]
    await ann.send(form, headers={"Origin": ann.url.rstrip("/")}, value="two", step="write")
    assert (await kv.get("k")).text == "two"  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (Options(port=0, read_only=True), "--read-only"),
        (Options(port=0, read_only=True, allow_writes=True), "--read-only"),
        (Options("0.0.0.0", 0), "--allow-writes"),
        (Options("0.0.0.0", 0, allow_writes=True), None),
    ],
)
async def test_read_only_console_rejects_writes(
    kv: Client, endpoint: str, namespace: str, options: Options, reason: str | None
) -> None:
    await kv.put("k", "one")
    async with Console(ClusterAccess((endpoint,), timeout=30), options) as console:
        ann = FormClient(console.url)
        await ann.get(f"/keys?key={namespace}k")
        assert ("Edit" in ann.text) == (reason is None)
        await ann.get(f"/keys/edit?key={namespace}k")
        token = ann.form("/keys/edit").fields["_xsrf"]
        for route in ROUTES if reason else ():
            if route.change is not None:
                await ann.send(Form(route.path, {"_xsrf": token}), key="k", value="two", step="write")
                assert ann.status == 403
                assert reason in ann.text
        if reason is None:
            await ann.send(ann.form("/keys/edit"), value="two", step="write")
    assert (await kv.get("k")).text == ("one" if reason else "two")  # type: ignore[union-attr]


async def test_console_shows_a_readable_error_page_for_a_bad_url(ann: FormClient) -> None:
    for path, status, words in (
        ("/nothing", 404, "Page not found"),
        ("/keys?key=a&revision=x", 400, "expected an integer"),
        ("/keys/delete?key=nothing", 404, "does not exist"),
        ("/static/../handlers.py", 404, "Page not found"),
    ):
        await ann.get(path)
        assert (ann.status, words in ann.text) == (status, True), ann.text


async def test_signing_out_also_ends_the_access_that_the_token_gave(endpoint: str) -> None:
    async with Console(ClusterAccess((endpoint,), timeout=30), Options(port=0, token="t0ken")) as console:
        operator = FormClient(console.url)
        await operator.get("/keys/edit?token=t0ken")
        await operator.send(Form("/sign-out", {"_xsrf": operator.form("/keys/edit").fields["_xsrf"]}))
        assert operator.status == 401
