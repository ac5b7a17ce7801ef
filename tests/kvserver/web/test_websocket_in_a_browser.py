"""A page in a real browser can use the gateway only if ``--cors`` names its origin."""

import pytest

from recipes.sync import Client
from tests.kvserver.web.support import needs_websockets
from tests.recipes.ctl.console import browser
from tests.support.processes import NodeProcess

pytestmark = [pytest.mark.slow, pytest.mark.release, pytest.mark.processes, needs_websockets]

WATCH = """
const [url, done] = arguments;
const socket = new WebSocket(url.replace("http", "ws") + "/v3/watch", ["Bearer", "token"]);
const key = btoa("greeting");
socket.onopen = () => socket.send(JSON.stringify({create_request: {key}}));
socket.onclose = (event) => done(`closed with ${event.code}`);
socket.onmessage = (message) => {
    const {created, events} = JSON.parse(message.data).result;
    if (created) {
        fetch(url + "/v3/kv/put", {method: "POST", body: JSON.stringify({key, value: btoa("hello")})});
    } else {
        done(atob(events[0].kv.value));
    }
};
"""

CALL = """
const [url, method, request, done] = arguments;
fetch(`${url}/v3/kv/${method}`, {method: "POST", body: JSON.stringify(request)})
    .then((response) => response.text())
    .then(done, () => done("blocked"));
"""


def test_page_can_watch_only_a_server_whose_cors_flag_names_its_origin():
    with (
        NodeProcess() as default,
        NodeProcess(args=[f"--cors={default.client_url}"]) as naming,
        browser.start() as chromium,
    ):
        chromium.driver.get(default.client_url + "/version")
        assert chromium.driver.execute_async_script(WATCH, naming.client_url) == "hello"
        chromium.driver.get(naming.client_url + "/version")
        assert chromium.driver.execute_async_script(WATCH, default.client_url) == "closed with 1006"


def test_foreign_page_can_neither_read_write_nor_watch_a_default_server():
    # Change the browser's user agent, because that makes it hardest for the server to recognise as a browser.
    with (
        NodeProcess() as site,
        NodeProcess() as server,
        Client(server.endpoint) as kv,
        browser.start("--host-resolver-rules=MAP rebound.test 127.0.0.1", "--user-agent=renamed") as chromium,
    ):
        kv.put("key", "old")
        key, old, new = "a2V5", "b2xk", "bmV3"
        run = chromium.driver.execute_async_script
        # After DNS rebinding, the page and the server have the same origin.
        rebound = f"http://rebound.test:{server.port}"
        for page, url, refusal in ((site.client_url, server.client_url, "blocked"), (rebound, rebound, "--cors")):
            chromium.driver.get(page + "/version")
            assert refusal in run(CALL, url, "range", {"key": key})
            assert refusal in run(CALL, url, "put", {"key": key, "value": new})
            assert run(WATCH, url) == "closed with 1006"
            assert kv.get("key").text == "old"
        chromium.driver.get(server.client_url + "/version")
        assert old in run(CALL, server.client_url, "range", {"key": key})
