"""Only the listed files may inspect stack frames or bytecode.

A call's behaviour should depend on its arguments, its declaration and the store, not on its caller. Do not add to this
list: offer an explicit argument instead.
"""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

import recipes

pytestmark = pytest.mark.slow

ROOT = Path(recipes.__file__).parent

ALLOWED = {
    "_runtime/callables.py": "recognizes a signal handler's exception, and removes our frames from a traceback",
    "_core/blocking/pooled_caller.py": "thread pools have no API for their running calls, or for the tasks of those",
    "_core/blocking/with_statement.py": "only the statement shows a skipped __exit__, or that it is in a dependency",
    "_runtime/event_loops/loop_shutdown.py": "tells the library's tasks from the application's when a loop shuts down",
    "discovery/routing/http_call.py": "HTTP libraries raise the same exception before and after a request was sent",
    "discovery/routing/httpx_transports.py": "httpx does not tell a transport whether it may read the body",
    "service/monitoring/loop_watchdog.py": "the report of a blocked event loop names the blocking line",
    "service/handlers/declaration_site.py": "recognizes a module that is imported twice",
    "service/process/application_server.py": "web servers have no API through which an application finds them",
    "service/shutdown.py": "a signal handler that is called on behalf of a signal needs a frame argument",
}

FUNCTIONS = {"_getframe", "_current_frames", "currentframe", "getouterframes", "extract_stack", "walk_stack", "walk_tb"}
ATTRIBUTES = {"f_back", "f_code", "f_globals", "f_lasti", "f_locals", "ag_frame", "cr_frame", "gi_frame", "tb_frame"}
MODULES = {"dis", "opcode"}


def inspects_frames(source: str) -> bool:
    names = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=ast.Name("inspect"), attr="stack"):
                return True
            case ast.alias(name=module) | ast.ImportFrom(module=module) if module in MODULES:
                return True
            case ast.Attribute(attr=name) | ast.alias(name=name):
                names.add(name)
            case ast.Call(func=ast.Name("getattr"), args=[_, ast.Constant(name), *_]):
                names.add(name)
    return bool(names & (FUNCTIONS | ATTRIBUTES))


def test_only_the_listed_files_inspect_frames() -> None:
    words = FUNCTIONS | ATTRIBUTES | {"inspect", "import dis", "from dis", "opcode"}
    sources = {path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8") for path in ROOT.rglob("*.py")}
    candidates = [name for name, source in sources.items() if any(word in source for word in words)]
    assert {name for name in candidates if inspects_frames(sources[name])} == set(ALLOWED)


@pytest.mark.parametrize(
    "source",
    ["import dis", "from sys import _getframe", "inspect.stack()", "frame.f_back", "getattr(c, 'cr_frame', 0)"],
)
def test_each_kind_of_inspection_is_detected(source: str) -> None:
    assert inspects_frames(source)
