"""Completes the Tornado room of the guide to SSE and WebSocket into a program."""

from __future__ import annotations

from tests.tools.pages import CODE, ROOT

HEAD = """\
from tornado.escape import to_unicode
from tornado.web import Application, RequestHandler

from recipes import Service, Topic
from recipes.integrations.tornado import ServiceWebSocket, serve

svc = Service("chat")
svc.register(address="127.0.0.1:{port}", drain=0)
"""

TAIL = """

class Home(RequestHandler):
    def get(self) -> None:
        self.write("<h1>Chat</h1>")


app.add_handlers(".*", [("/", Home)])

if __name__ == "__main__":
    serve(svc, app, address="127.0.0.1")
"""


def _block(kind: str, text: str) -> str:
    blocks = CODE.findall((ROOT / "docs/how-to/push-to-browsers.md").read_text())
    [code] = [code for language, code in blocks if language == kind and text in code]
    return code


def room() -> str:
    """Return the guide's code, which needs ``svc`` and its imports."""
    return _block("py", "class Room")


def stock() -> str:
    """Return the guide's socket that sends a snapshot, and then the changes."""
    return _block("py", "class Stock")


def program(port: int) -> str:
    """Return the source of a program that serves the room and a home page."""
    return HEAD.format(port=port) + room() + TAIL


def script() -> str:
    """Return the guide's script, which follows the lobby over a WebSocket."""
    return _block("js", "new WebSocket")
