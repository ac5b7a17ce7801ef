"""``kvctl template``: what templates can say, how files are put in place, and when."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import secrets
import signal
import socket
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from recipes.ctl.cli import main
from recipes.ctl.sidecar import resolver
from recipes.ctl.sidecar.backends import Backend, scale_weights
from recipes.ctl.sidecar.template import updater
from recipes.ctl.sidecar.template.rendering import FileRenderer, RenderError
from recipes.ctl.sidecar.template.targets import TargetFile
from recipes.ctl.sidecar.template.updater import Debouncer
from recipes.sync import Client, Delete, Put
from recipes.testing import EmbeddedNode
from tests.recipes.config.samples import NESTED_ALIASES
from tests.recipes.ctl.sidecar.conftest import Hosts
from tests.recipes.ctl.sidecar.daemons import SECONDS, Daemons
from tests.support.etcd import GenuineEtcd
from tests.support.platforms import needs_linux
from tests.support.processes import refusing_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow

Once = Callable[..., str]
SOURCE, FILE = Path("in.j2"), Path("out")
RECORDS = {
    "services/web/a": '{"address": "10.0.0.2:80", "tags": ["blue"], "metadata": {"zone": "a"}}',
    "services/web/b": '{"address": "10.0.0.1:80"}',
    "services/web/c": '{"address": "10.0.0.3:80", "status": "draining"}',
    "services/web/d": "{",
    "services/odd/a": '{"address": "a; b:80"}',
    "services/odd/b": '{"address": "https://[fd00::1]/"}',
    "services/down/a": '{"address": "10.0.0.3:80", "status": "down"}',
    "app/name": "café",
    "app/db/pool": '{"size": 3}',
    "apple": b"\xff\r\n",
}


@pytest.fixture(scope="module")
def store() -> Iterator[str]:
    with EmbeddedNode() as node, Client(node.endpoint, namespace="shop/", timeout=SECONDS) as kv:
        kv.txn(then=[Put(key, value) for key, value in RECORDS.items()])
        yield node.endpoint


@pytest.fixture
def once(store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Once:
    """Runs the command in a folder with a template that says "new" and a file that says "old"; returns its output."""
    monkeypatch.chdir(tmp_path)
    SOURCE.write_text("new\n")
    FILE.write_text("old\n")

    def run(*arguments: str, code: int = 0, endpoint: str = store) -> str:
        said = io.BytesIO()
        command = ["template", "--once", "--namespace=shop/", f"--command-timeout={SECONDS}s", *arguments]
        environ = {"PATH": os.environ["PATH"], "KVCTL_ENDPOINTS": endpoint, "ZONE": "a"}
        assert main(command, io.BytesIO(), said, said, environ) == code, said.getvalue()
        assert not list(tmp_path.rglob(".*"))
        return said.getvalue().decode()

    return run


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("service('web') | join(' ', 'address')", b"10.0.0.1:80 10.0.0.2:80"),
        ("service('web', 'blue') | join(' ', 'metadata.zone')", b"a"),
        ("service('odd') | selectattr('port') | join(' ', 'host_port')", b"[fd00::1]:443"),
        ("(service('web') | to_json | from_json)[0].port", b"80"),
        ("service('web') | map(attribute='id') | to_json", b'["b", "a"]'),
        ("service('down', allow_empty=true)", b"[]"),
        ("services() | to_yaml", b"- odd\n- web"),
        ("key('apple')", b"\xff\r\n"),
        ("key('app', 1) ~ key('app') | default(2) ~ env('NO', 3) ~ env('ZONE')", b"123a"),
        ("(key('app/db/pool') | from_yaml).size | to_yaml", b"3"),
        ("('at: 22:30' | from_yaml).at", b"22:30"),
        ("('[010, 1.10, 1_000]' | from_yaml) | join(' ')", b"010 1.10 1000"),
        ("'[no, 1.10, {on: 1}]' | from_yaml | to_json", b'[false, 1.1, {"on": 1}]'),
        ("ls('app') | to_json", '{"name": "café"}'.encode()),
        ("tree('app/') | join(' ')", b"db/pool name"),
    ],
)
def test_template_functions_and_filters_render_the_expected_text(once: Once, expression: str, expected: bytes) -> None:
    SOURCE.write_text("{{ " + expression + " }}")
    once("in.j2:out")
    assert FILE.read_bytes() == expected


@pytest.mark.parametrize(
    ("template", "code", "said"),
    [
        (b"\n{{ nmae }}", 1, "in.j2, line 2: 'nmae' is undefined"),
        (b"{{ [nmae] | to_json }}", 1, "'nmae' is undefined"),
        (b"{{ service(web) }}", 1, "'web' is undefined"),
        (b"{{ key('no') | from_json }}", 1, "there is no key 'no'"),
        (b"{{ [key('no')] }}", 1, "there is no key 'no'"),
        (b"{{ env('NO') }}", 1, "no variable NO"),
        (b"{{ key('app/name') | from_json }}", 1, "not JSON at line 1, column 1"),
        (b"{{ ('[' * 201 + ']' * 201) | from_json }}", 1, "nested more than 200 levels"),
        (b"{{ ('[' * 201 + ']' * 201) | from_yaml }}", 1, "nested more than 200 levels"),
        (b"{{ %a | from_yaml }}" % NESTED_ALIASES, 1, "its aliases expand to more than"),
        (b"{% include 'part' %}", 1, "part: No such file"),
        (b"{{ service('down') }}", 1, "service('down') is empty; use --allow-empty"),
        (b"\n\n{% for %}", 3, "in.j2, line 3"),
        (b"caf\xe9", 3, "in.j2: line 1 is not UTF-8"),
        (b"", 3, "in.j2 is empty"),
    ],
)
def test_template_render_error_leaves_the_output_file_unchanged(
    once: Once, template: bytes, code: int, said: str
) -> None:
    SOURCE.write_bytes(template)
    assert said in once("in.j2:out", code=code)
    assert FILE.read_text() == "old\n"


def test_template_command_renders_missing_data_only_to_a_new_file_or_with_allow_empty(once: Once) -> None:
    SOURCE.write_text("{{ ls('nothing') }}")
    once("in.j2:first")
    once("in.j2:first")
    once("in.j2:out", "--allow-empty")
    assert FILE.read_text() == Path("first").read_text() == "{}"


@pytest.mark.parametrize(
    ("weights", "expected"),
    [
        ([], []),
        ([5, 5], [1, 1]),
        ([70, 30], [7, 3]),
        ([0.99, 0.01], [99, 1]),
        ([33, 33, 33, 1], [33, 33, 33, 1]),
        ([1e300, 1e-300], [256, 1]),
    ],
)
def test_scale_weights_preserves_the_ratio_of_backend_weights(weights: list[float], expected: list[int]) -> None:
    backends = (Backend("", "", "", 0, weight, (), {}, "") for weight in weights)
    assert [one.weight for one in scale_weights(backends, 256)] == expected


def test_template_command_fails_to_render_when_none_of_its_hostnames_resolves(once: Once, hosts: Hosts) -> None:
    SOURCE.write_text("{{ resolve('a.test') }} {{ resolve('b.test') }}")
    assert "resolve() is empty" in once("in.j2:out", code=1)
    hosts["a.test"] = ["fd00::1"]
    once("in.j2:out")
    assert FILE.read_text() == "['fd00::1'] []"

    addresses = {"a.test": ["10.0.0.1"], "b.test": []}
    renderer = FileRenderer(TargetFile(SOURCE, FILE), Mock(), lambda _: addresses, {})
    content = renderer.render(None)
    addresses["a.test"] = []
    with pytest.raises(RenderError, match="is empty"):
        renderer.render(content)


def test_template_command_keeps_the_old_output_file_when_the_cluster_is_unreachable(once: Once) -> None:
    SOURCE.write_text("{{ key('a', 'default') }}")
    assert "no server" in once("in.j2:out", "--command-timeout=50ms", endpoint=f"127.0.0.1:{refusing_port()}", code=1)
    assert FILE.read_text() == "old\n"


def test_template_command_exits_on_an_authentication_error_at_startup(once: Once) -> None:
    SOURCE.write_text("{{ key('a', 'default') }}")
    with EmbeddedNode() as node, Client(node.endpoint, timeout=SECONDS) as kv:
        kv.auth.add_user("root", "secret")
        kv.auth.grant_role("root", "root")
        kv.auth.enable()
        assert "user name is empty" in once("in.j2:out", "--once=false", endpoint=node.endpoint, code=1)


def test_template_command_keeps_file_owner_mode_and_symlink_and_skips_unchanged_output(once: Once) -> None:
    FILE.chmod(0o640)
    owner = os.getuid() or 1234
    os.chown(FILE, owner, -1)
    Path("link").symlink_to(FILE)
    for _ in range(2):
        once("in.j2:link", "--check=cat {file} out >> seen", "--reload=cat out >> seen")
    assert Path("seen").read_text() == "new\nold\nnew\n"
    assert (FILE.stat().st_mode & 0o777, FILE.stat().st_uid) == (0o640, owner)
    once("in.j2:link", "--mode=600")
    assert FILE.stat().st_mode & 0o777 == 0o600


@needs_linux("extended attributes")
def test_template_command_keeps_the_output_files_acl_and_xattrs_and_inherits_no_default_acl(once: Once) -> None:
    def acl(user: int) -> bytes:
        entries = [(1, 6, -1), (2, 4, user), (4, 0, -1), (16, 4, -1), (32, 0, -1)]
        return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)

    def attributes(name: str) -> dict[str, bytes]:
        return {each: os.getxattr(name, each) for each in os.listxattr(name)}

    Path("plain").write_text("old\n")
    try:
        os.setxattr(FILE, "system.posix_acl_access", acl(33))
        os.setxattr(FILE, "user.note", b"kept")
        os.setxattr(".", "system.posix_acl_default", acl(34))
    except (AttributeError, OSError) as error:
        pytest.skip(f"no ACLs here: {error}")
    before = attributes("out"), attributes("plain")
    for reload, code in (("false", 1), ("true", 0)):
        once("in.j2:out", "in.j2:plain", f"--reload={reload}", code=code)
        assert (attributes("out"), attributes("plain")) == before


def refuse_rename(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    """Make renaming over the file fail."""
    real = Path.replace

    def replace(source: Path, target: Path) -> Path:
        if target.name == FILE.name:
            raise OSError(code, os.strerror(code))
        return real(source, target)

    monkeypatch.setattr(Path, "replace", replace)


def test_template_command_writes_and_rolls_back_in_place_when_the_file_is_a_mount_point(
    once: Once, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse_rename(monkeypatch, errno.EBUSY)
    SOURCE.write_text("a longer text\n")
    before = FILE.stat()
    assert "a longer text" in once("in.j2:out", "--mode=600", "--reload=cat out; false", code=1)
    assert (FILE.read_text(), FILE.stat().st_mode) == ("old\n", before.st_mode)
    once("in.j2:out", "--mode=600")
    assert (FILE.read_text(), FILE.stat().st_mode & 0o777, FILE.stat().st_ino) == (
        "a longer text\n",
        0o600,
        before.st_ino,
    )


def test_template_command_keeps_the_old_output_file_when_the_atomic_rename_fails(
    once: Once, monkeypatch: pytest.MonkeyPatch
) -> None:
    refuse_rename(monkeypatch, errno.EPERM)
    assert "not permitted" in once("in.j2:out", code=1)
    assert FILE.read_text() == "old\n"


class StoppedError(Exception):
    """Ends a command that follows the store."""


@pytest.mark.parametrize("is_reachable", [True, False])
def test_template_command_signals_readiness_when_it_cannot_render_but_an_old_file_exists(
    once: Once, store: str, monkeypatch: pytest.MonkeyPatch, is_reachable: bool
) -> None:
    monkeypatch.setattr(updater, "notify_ready", Mock(side_effect=StoppedError))
    SOURCE.write_text("{{ service('down') }}")
    outage = [f"--endpoints=127.0.0.1:{refusing_port()}", "--command-timeout=50ms"]
    with pytest.raises(StoppedError):
        once("in.j2:out", "--once=false", *([] if is_reachable else outage))
    assert FILE.read_text() == "old\n"


def test_template_command_retries_a_failed_reload_hook_before_signalling_readiness(
    once: Once, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(updater, "notify_ready", Mock(side_effect=StoppedError))
    monkeypatch.setattr(updater, "RETRY_SECONDS_MIN", 0.01)
    with pytest.raises(StoppedError):
        once("in.j2:first", "--once=false", "--reload=echo >> attempts; test $(wc -l < attempts) = 3")
    assert (Path("first").read_text(), Path("attempts").read_text()) == ("new\n", "\n" * 3)


def test_template_command_renders_again_once_an_unresolvable_hostname_resolves(
    once: Once, hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(updater, "notify_ready", Mock(side_effect=StoppedError))
    monkeypatch.setattr(resolver, "REFRESH_SECONDS", 0.01)
    hosts["a.test"] = lambda: ["10.0.0.1"] if Path("other").exists() else []
    SOURCE.write_text("{{ resolve('a.test')[0] }}")
    Path("other.j2").write_text("written after the first attempt")
    with pytest.raises(StoppedError):
        once("in.j2:first", "other.j2:other", "--once=false", "--wait=0s")
    assert Path("first").read_text() == "10.0.0.1"


def test_template_command_reports_a_chown_failure_and_keeps_the_old_output_file(
    once: Once, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "fchown", Mock(side_effect=PermissionError(1, "Operation not permitted")))
    assert "run kvctl as that user" in once("in.j2:out", code=1)
    assert FILE.read_text() == "old\n"


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (["--check=cat {file}; exit 7"], "exit code 7\nnew"),
        (["--check=cat out; exit 7"], "exit code 7\nnew"),
        (["--reload=cat other >&2; exit 7"], "exit code 7\nnew"),
        (["--reload=sleep 600", "--reload-timeout=50ms"], "killed after 0.05 s"),
        (["in.j2:no/folder"], "No such file"),
    ],
)
def test_template_command_rolls_back_all_output_files_when_an_update_fails(
    once: Once, flags: list[str], said: str
) -> None:
    assert said in once("in.j2:out", "in.j2:other", "--reload=touch reloaded", *flags, code=1)
    assert sorted(os.listdir()) == ["in.j2", "out"]
    assert FILE.read_text() == "old\n"


@pytest.mark.parametrize("name", ["out", "first"])
def test_template_command_rolls_back_an_invalid_file_left_by_a_run_killed_during_validation(
    once: Once, store: str, tmp_path: Path, name: str
) -> None:
    with Daemons(tmp_path, store) as daemons:
        assert daemons.start("kvctl", "template", f"in.j2:{name}", "--check=kill -9 $PPID").wait() == -signal.SIGKILL
    assert Path(name).read_text() == "new\n"
    once(f"in.j2:{name}", "--check=false", code=1)
    assert not Path("first").exists()
    assert FILE.read_text() == "old\n"


def test_template_command_dry_run_prints_a_diff_and_leaves_the_file_unchanged(once: Once) -> None:
    assert once("in.j2:out", "--dry-run", "--reload=false").endswith("@@ -1 +1 @@\n-old\n+new\n")
    assert FILE.read_text() == "old\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_templates_with_the_same_reload_hook_run_it_once_even_if_another_template_fails(
    once: Once, encoding: str
) -> None:
    SOURCE.write_text("é\n", encoding, newline="\r\n")
    tables = [f'[[template]]\nsource = "../in.j2"\ndestination = "{name}"\n' for name in "abc"]
    tables[0] += 'reload = "false"\n'
    Path("etc").mkdir()
    Path("etc/files.toml").write_text("".join(tables), encoding, newline="\r\n")
    once("--config=etc/files.toml", "--reload=cat etc/? >> seen", code=1)
    assert Path("seen").read_bytes() == "é\né\n".encode()


@pytest.mark.parametrize(
    ("arguments", "toml", "said"),
    [
        ("", "", "needs TEMPLATE:FILE"),
        ("in.j2", "", "expected TEMPLATE:FILE"),
        ("in.j2:out:reload", "", "--reload for a command"),
        ("in.j2:in.j2", "", "used twice"),
        ("in.j2:out in.j2:./out", "", "used twice"),
        ("in.j2:.", "", "not a regular file"),
        ("in.j2:out --mode=rw", "", "octal"),
        ("in.j2:out --wait=-1s", "", "--wait"),
        ("--config=none", "", "none: No such file"),
        ("", "[template]", "[[template]]"),
        ("", "[[template]]", "source and destination are required"),
        ("", "[[template]]\nsrc = 'a'", "unknown setting src"),
        ("", "[[template]]\nmode = 640", "a quoted string"),
        ("", "[[template]]\nmode = “640”", "line 2, column 8"),
    ],
)
def test_template_command_rejects_invalid_arguments_with_a_usage_error(
    once: Once, arguments: str, toml: str, said: str
) -> None:
    Path("files.toml").write_text(toml)
    assert said in once("--config=files.toml", *arguments.split(), code=128)


@pytest.mark.asyncio
@pytest.mark.parametrize(("changes", "due"), [([0], 2), ([0, 1, 2], 4), (range(10), 10)])
async def test_debouncer_fires_after_quiet_period_or_max_wait(changes: list[int], due: int) -> None:
    debouncer = Debouncer(2, 10)
    with pytest.MonkeyPatch.context() as patch:
        for start in (0, 100):
            waiting = asyncio.create_task(debouncer.wait())
            for second in range(due + 1):
                patch.setattr(asyncio.get_running_loop(), "time", lambda now=start + second: now)
                if second in changes:
                    debouncer.note()
                for _ in range(4):
                    await asyncio.sleep(0)
                assert waiting.done() == (second == due)


@pytest.mark.processes
def test_template_command_rerenders_its_file_on_key_changes_in_a_real_etcd_until_stopped(tmp_path: Path) -> None:
    source, loaded, name = tmp_path / "in.j2", tmp_path / "loaded", secrets.token_hex(8)
    source.write_text("{{ ls('list') | join }} {{ key(key('which')) }}")
    with (
        GenuineEtcd() as etcd,
        Client(etcd.endpoint, timeout=SECONDS) as kv,
        Daemons(tmp_path, etcd.endpoint) as daemons,
    ):
        systemd = daemons.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        systemd.bind(f"\0{name}")
        kv.txn(then=[Put("list/a", "", kv.grant_lease(600)), Put("which", "x"), Put("y", "2")])
        commands = ["--check=! grep bad out", "--reload=if grep last out; then kill $PPID; fi; cp out loaded"]
        process = daemons.start("kvctl", "template", "in.j2:out", "--wait=10ms", *commands, NOTIFY_SOCKET=f"@{name}")
        until(lambda: "there is no key 'x'" in daemons.log())
        kv.put("x", "1")
        assert (systemd.recv(100), loaded.read_text()) == (b"READY=1", "a 1")

        kv.txn(then=[Delete("list/a"), Put("which", "y")])
        until(lambda: loaded.read_text() == "a 2" and "ls('list') is empty" in daemons.log())
        kv.put("y", "bad")
        until(lambda: "exit code 1" in daemons.log() and (tmp_path / "out").read_text() == "a 2")
        kv.txn(then=[Put("list/b", ""), Put("y", "3")])
        until(lambda: loaded.read_text() == "b 3")
        kv.delete("list/b")
        until(lambda: loaded.read_text() == " 3")

        source.write_text("{{ key('y') }}")
        process.send_signal(signal.SIGHUP)
        until(lambda: loaded.read_text() == "3")
        kv.put("y", "last")
        assert (process.wait(), loaded.read_text(), list(tmp_path.glob(".*"))) == (0, "last", [])
