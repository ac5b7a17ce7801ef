"""A page in a real browser watches a key over a WebSocket."""

import pytest

from tests.recipes.tools.console import browser
from tests.support.processes import NodeProcess
from tests.web.support import needs_websockets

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
