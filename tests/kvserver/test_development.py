"""``kvserver cluster``: three members from one command, stopped by one signal."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import HTTPCookieProcessor, build_opener

import pytest

from kvserver.config import Config
from kvserver.development import choose_places, command_of, main, places_of
from kvserver.errors import StartupError
from kvserver.proto import rpc_pb2
from recipes.sync import Client
from tests.campaigns.faults.client import Api
from tests.support.channels import is_reached

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_dev_cluster_accepts_writes_on_every_member_and_stops_on_a_signal(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "kvserver", "cluster", "--size=3", f"--data-dir={tmp_path / 'data'}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            lines = []
            for line in process.stdout:
                lines.append(line)
                if line.startswith("See the cluster in a browser"):
                    break
            with build_opener(HTTPCookieProcessor()).open(line.split()[-1], timeout=60) as page:
                assert b"3 members" in page.read()
            (endpoints,) = (line for line in lines if line.startswith("export ETCDCTL_ENDPOINTS="))
            urls = endpoints.partition("=")[2].strip().split(",")
            assert len(urls) == 3
            for number, url in enumerate(urls):
                api = Api(url.removeprefix("http://"))
                try:
                    assert is_reached(api.channel, 60)
                    api.put(rpc_pb2.PutRequest(key=b"%d" % number))
                    found = api.range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0"))
                    assert found.count == number + 1
                finally:
                    api.close()
            process.send_signal(signal.SIGINT)
            _, log = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode == 0
    assert all(f"{name} | " in log for name in ("m1", "m2", "m3"))
    assert "\x1b[" not in log, "no colours where nobody sees them"
    assert {path.name for path in (tmp_path / "data").iterdir()} == {"cluster.json", "m1", "m2", "m3"}


@pytest.mark.slow
def test_secure_dev_cluster_prints_the_client_environment(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "kvserver", "cluster", "--size=1", "--secure", "--no-console"]
    command.append(f"--data-dir={tmp_path / 'data'}")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        assert process.stdout is not None
        try:
            needed = {}
            for line in process.stdout:
                if line.startswith("export "):
                    name, _, value = line.removeprefix("export ").strip().partition("=")
                    needed[name] = value
                if line.startswith("export ETCDCTL_KEY="):
                    break
            with Client.from_env(needed, timeout=30) as kv:
                kv.put("k", "v")
            process.send_signal(signal.SIGINT)
            process.wait(60)
        finally:
            process.kill()
    assert needed["ETCDCTL_ENDPOINTS"].startswith("https://")
    places = places_of(tmp_path / "data", None, None)
    assert places[0].secure
    with pytest.raises(StartupError, match="was created without TLS"):
        (tmp_path / "plain").mkdir()
        places_of(tmp_path / "plain", 1, None)
        places_of(tmp_path / "plain", None, None, True)


def test_dev_cluster_exits_with_restart_instructions_when_a_member_fails(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main([f"--data-dir={tmp_path}", "--size=1", "--", "--snapshot-count=0"]) == 1
    out, err = capfd.readouterr()
    assert "m1 ended with exit code 1. To start it again:" in out
    assert "m1 | " in err
    assert "--snapshot-count must be positive" in err


def test_local_dev_cluster_reuses_its_saved_size_and_ports_and_rejects_different_ones(tmp_path: Path) -> None:
    places = places_of(tmp_path, 3, None)
    assert places_of(tmp_path, None, None) == places
    assert len({port for place in places for port in (place.client_port, place.peer_port)}) == 6
    with pytest.raises(StartupError, match="has 3 members"):
        places_of(tmp_path, 5, None)
    with pytest.raises(StartupError, match="uses ports starting at"):
        places_of(tmp_path, 3, 1)


def test_dev_cluster_rejects_a_directory_with_foreign_content(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "holiday.jpg").touch()
    assert main([f"--data-dir={tmp_path}"]) == 1
    assert "is not empty and contains no cluster" in capsys.readouterr().err
    (tmp_path / "cluster.json").write_text(json.dumps([{"name": "m1"}]))
    assert main([f"--data-dir={tmp_path}"]) == 1
    assert "cluster.json cannot be read" in capsys.readouterr().err


def test_dev_cluster_gives_every_member_valid_flags() -> None:
    places = choose_places(5, 2379)
    for place in places:
        config = Config.load(command_of(place, places, Path("/data"), ["--log-level=warn"])[3:], {})
        assert config.name == place.name
        assert len(config.initial_members) == 5


def test_dev_cluster_rejects_a_positional_number_and_suggests_size_flag(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["5"])
    assert "'5' is not a flag; set the number of members with --size" in capsys.readouterr().err


@pytest.mark.parametrize("wrong", [["--size=0"], ["--size=x"], ["--client-port-base=70000"], ["--colour"]])
def test_dev_cluster_names_an_invalid_argument_and_exits_with_code_2(
    wrong: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        main(wrong)
    assert ended.value.code == 2
    assert wrong[0].partition("=")[0] in capsys.readouterr().err
