"""The guides for nginx, haproxy, DNS and PHP, on a workstation whose resolver and units are its own."""

from __future__ import annotations

import shutil

from tests.docs.guides.machines import Machine
from tests.docs.guides.reader import Reader
from tests.recipes.ctl.sidecar.daemons import PATH

UNITS = {
    "nginx": "Type=forking\nExecStart=/tools/nginx\nExecReload=/tools/nginx -s reload",
    "haproxy": "Type=notify\nExecStart=/tools/haproxy -Ws -n 100 -f /etc/haproxy\nExecReload=kill -USR2 $MAINPID",
    "dnsmasq": "Type=forking\nExecStart=/tools/dnsmasq -u root -z -a 127.0.0.1 -R --stop-dns-rebind -7 /etc/dnsmasq.d",
    "systemd-resolved": "Type=notify\nExecStart=/tools/systemd-resolved",
}
PROGRAMS = (*UNITS, "php", "dig")


def _furnish(desk: Machine) -> None:
    """Do what the programs' packages would, and start a server."""
    for name, unit in UNITS.items():
        shutil.copy(shutil.which(name, path=PATH), desk.root / "tools")
        desk.write(f"/etc/systemd/system/{name}.service", f"[Service]\n{unit}\n")
        desk.run(f"ln -s /tools/{name} /usr/local/bin/")
    desk.write("/etc/nginx/nginx.conf", "user root; events {} http { include conf.d/*.conf; }")
    desk.write("/etc/resolv.conf", "nameserver 127.0.0.53\n")
    desk.write("/etc/systemd/resolved.conf", "[Resolve]\nFallbackDNS=\nLLMNR=no\nMulticastDNS=no\n")
    desk.run("mkdir -p /etc/{nginx/conf.d,haproxy,dnsmasq.d} /var/{lib,log}/nginx; ln -s /run /var/run")
    desk.run("useradd --system systemd-resolve")
    desk.run("systemd-run --service-type=notify kvserver --data-dir /var/lib/kvserver")
    desk.run("export KVCTL_ENDPOINTS=127.0.0.1:2379")


def take_part(reader: Reader) -> None:
    """Follow the guides, and check that calls arrive."""
    desk = reader.desk
    _furnish(desk)
    reader.follow("use-with-other-languages#render-configuration-files")
    reader.follow("use-with-other-languages#dns-service-discovery")
    assert "+upstream web {" in reader.follow("use-with-other-languages#nginx")
    assert desk.until("curl -fsS 127.0.0.1:8000") == "hello\n"
    reader.follow("use-with-other-languages#haproxy-and-multiple-templates")
    assert desk.until("curl -fsS 127.0.0.1:8001") == "hello\n"

    desk.until("dig @127.0.0.1 -p 8600 +short web.service.kv | grep -x 127.0.0.1")
    assert "7f000001.addr.kv" in reader.follow("use-with-other-languages#queries-and-records")
    assert reader.follow("use-with-other-languages#systemd-resolved").split() == ["127.0.0.1", "web.service.kv"]
    assert reader.follow("use-with-other-languages#dnsmasq") == "127.0.0.1\n"
    reader.follow("use-with-other-languages#haproxy")

    assert reader.follow("use-with-other-languages#find-a-service-by-dns") == "hello\n"
    assert reader.follow("use-with-other-languages#read-settings-from-a-file").endswith("\nEUR\n")
    assert '"value":"Q0hG"' in reader.follow("use-with-other-languages#read-and-write-keys-over-http")

    # Check that haproxy follows the SRV records. The second instance runs all the time, but must get calls only while
    # it is registered.
    desk.write("/second/index.php", "second\n")
    desk.run("systemd-run php -S 10.0.0.100:8080 -t /second")
    answers = 'test "$(curl -fsS "127.0.0.1:8002/?[1-8]" | sort -u | xargs)" = '
    desk.until(answers + "hello")
    desk.run("""kvctl put services/web/second '{"address": "10.0.0.100:8080"}'""")
    desk.until(answers + "'hello second'")
    desk.run("kvctl del services/web/second")
    desk.until(answers + "hello")
