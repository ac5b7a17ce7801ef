"""Steps that call the JSON gateway of both sides with curl."""

from __future__ import annotations

import base64
import json
import re
import subprocess
from typing import Any

from tests.compatibility.differential.harness import STEP_SECONDS_MAX, Outcome, Side, Step, hide_in, text_of


def b64(text: str | bytes) -> str:
    """Encode as the gateway's bytes."""
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()


def curl(side: Side, *args: str) -> tuple[str, str, str]:
    """Run curl; answers status, content type and body."""
    done = subprocess.run(
        ["curl", "-sS", "--max-time", str(STEP_SECONDS_MAX), "-w", "\n%{http_code} %{content_type}", *args],
        capture_output=True,
        check=False,
    )
    body, _, tail = text_of(done.stdout).rpartition("\n")
    status, _, content_type = tail.partition(" ")
    return status, content_type, body


def post(
    path: str,
    body: Any,
    *,
    name: str | None = None,
    hide: tuple[str, ...] = (),
    capture: dict[str, str] | None = None,
    lines: int = 0,
) -> Step:
    """POST a JSON body (or text as it is).

    Args:
        path: the path.
        body: the value, or text; strings may hold placeholders.
        name: the step's name if not path and body.
        hide: patterns masked in this step.
        capture: what to remember of the answer, by name: patterns with one group.
        lines: end after so many lines of an endless answer.
    """
    text = body if isinstance(body, str) else json.dumps(body)

    def run(side: Side) -> Outcome:
        data = re.sub(r"<<(r(?:[+-]\d+)?|\w+(?::d)?)>>", lambda found: side.expand("{" + found[1] + "}"), text)
        args = ["-X", "POST", side.server.client_url + path, "-d", data]
        if lines:
            return {"lines": hide_in("\n".join(_first_lines(args, lines)), hide)}
        status, content_type, answer = curl(side, *args)
        for key, pattern in (capture or {}).items():
            found = re.search(pattern, answer)
            side.captured[key] = f"{int(found.group(1)):x}" if found else f"(no {key})"
        return {"status": status, "content type": content_type, "body": hide_in(answer, hide)}

    return Step(name or f"{path} {text}"[:120], run)


def _first_lines(args: list[str], count: int) -> list[str]:
    process = subprocess.Popen(["curl", "-sSN", "--max-time", str(STEP_SECONDS_MAX), *args], stdout=subprocess.PIPE)
    assert process.stdout is not None
    try:
        return [text_of(process.stdout.readline().rstrip()) for _ in range(count)]
    finally:
        process.kill()
        process.wait()
        process.stdout.close()


A, B, C = b64("a"), b64("b"), b64("c")
