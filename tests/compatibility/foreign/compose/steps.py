"""The life of the three containers, by the commands of the guide and of the files' own comments."""

from __future__ import annotations

import re

from tests.compatibility.foreign.containers.host import Host, Steps, voters_in
from tests.compatibility.foreign.control_plane.api import attempts
from tests.docs.guides.reader import blocks
from tests.kvserver.deployment_files import CONTAINERFILE, DEPLOY

COMPOSE = "docker compose -f examples/deploy/compose.yaml"
PORTS = {"node1": 2379, "node2": 22379, "node3": 32379}
AS_SHOP = "kvctl --cacert shop/members-ca.crt --cert shop/client.crt --key shop/client.key"


def _commands_in_comments(text: str) -> list[str]:
    """Return the lines that a file's comments set off as commands."""
    return re.findall(r"(?m)^#     (.*)$", text)


class ComposeTrial:
    """The steps. None waits for more than a reader would: ``up --wait`` has to be enough."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._written: set[str] = set()

    def steps(self) -> Steps:
        """Return them."""
        return {
            "start": self._start,
            "all volumes in turn": self._replace_volumes,
            "all containers anew": self._recreate,
            "one member by docker run": self._run_alone,
        }

    def follow(self, section: str) -> list[str]:
        """Type the commands of a section; return them."""
        [block] = blocks(section)
        self._run(block)
        return block.splitlines()

    def _run(self, script: str) -> str:
        return self._host.run(f"cd checkout\n{script}")

    def _start(self) -> str:
        typed = self.follow("deploy-a-cluster#deploy-with-docker-compose")
        commands = _commands_in_comments((DEPLOY / "compose.yaml").read_text())
        assert commands[: len(typed)] == typed
        assert self._run("\n".join(commands[len(typed) :])).count("https://node") >= len(PORTS)
        return self._checked()

    def _replace_volumes(self) -> str:
        for name in PORTS:
            before = self._voters()[name]
            self._run(f"{COMPOSE} rm --stop --force {name}; docker volume rm deploy_{name}; {COMPOSE} up --wait")
            assert self._voters()[name] != before, "healthy before it votes"
        self._run(f"{COMPOSE} exec node1 kvserver cert client signed-with-inherited-keys")
        return self._checked()

    def _recreate(self) -> str:
        before = self._voters()
        # Start the containers one by one in reverse order, so that they get different IP addresses than before.
        starts = "; ".join(f"{COMPOSE} up --detach {name}" for name in reversed(PORTS))
        self._run(f"{COMPOSE} down; {starts}; {COMPOSE} up --wait")
        assert self._voters() == before
        return self._checked()

    def _run_alone(self) -> str:
        self._run(f"{COMPOSE} down")
        self._run("\n".join(_commands_in_comments(CONTAINERFILE.read_text())).replace("docker run", "docker run -d"))
        for _ in attempts("the member"):
            if self._host.attempt("kvctl put greeting hello").returncode == 0:
                break
        assert self._run("kvctl get greeting") == "greeting\nhello\n"
        assert self._run("docker wait $(docker stop $(docker ps --quiet))") == "0\n"
        return "serves, and stops with exit code 0"

    def _voters(self) -> dict[str, str]:
        """Return the ids of the voters by name."""
        return voters_in(self._run(f"{COMPOSE} exec node1 kvctl member list"))

    def _checked(self) -> str:
        """Write through each published port with the first certificate, and find all earlier writes there."""
        assert self._voters().keys() == PORTS.keys()
        for port in PORTS.values():
            kvctl, key = f"{AS_SHOP} --endpoints https://127.0.0.1:{port}", f"n/{len(self._written)}"
            self._run(f"{kvctl} put {key} ''")
            self._written.add(key)
            assert set(self._run(f"{kvctl} get n/ --prefix --keys-only").split()) == self._written
        return f"3 voters; all {len(self._written)} writes so far kept"
