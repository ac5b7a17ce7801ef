"""Every command of every guide is typed as printed, in a reader's order, and does what the page says.

``make test-slow`` takes the journeys that are not marked ``long``, ``make campaign NAME=guides`` all of them.
"""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path

import pytest
import yaml

from tests.docs.guides import other_programs
from tests.docs.guides.conftest import INSTALL
from tests.docs.guides.failures import FAILURES, as_client
from tests.docs.guides.reader import DOCS, Reader, blocks, sections
from tests.recipes.ctl.sidecar.daemons import needs

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(900)]
long = pytest.mark.skipif(not os.environ.get("GUIDES_ALL"), reason="make campaign NAME=guides")

NOT_RUN = {
    "use-with-django",  # tests/docs/test_django_guide.py runs this guide without containers.
    # Tests in tests/docs/walkthroughs run the next five guides.
    "push-to-browsers",
    "publish-settings-from-git",
    "deploy-your-application#use-a-namespace",
    "fastapi-with-a-database",
    "use-with-tornado",
    "channels-and-socketio#permissions-and-privacy",  # The tests in tests/recipes/fanout use these grants.
    "background-tasks",  # A test in tests/docs/walkthroughs runs this guide.
    # tests/docs/test_short_answers.py runs the next two sections.
    "short-answers#change-the-log-level-in-all-processes",
    "per-tenant-settings#change-one-tenant-or-all",
    "release-a-canary",  # A test in tests/docs/walkthroughs runs this guide.
    "trace-and-monitor-services#let-prometheus-discover-your-instances",  # The sidecars' tests run it with Prometheus.
    # These need a container engine. The shop_steps.py files of the compatibility tests run them, except for the push.
    "deploy-your-application#build-the-image",
    "deploy-your-application#run-the-application-with-docker-compose",
    "deploy-your-application#run-the-application-on-kubernetes",
    "deploy-a-cluster#run-on-kubernetes",  # This section pushes the image to a registry.
    # This section leaves three servers running on fixed ports.
    "deploy-a-cluster#rehearse-on-one-machine",
    # These sections need an application of the reader's own. The tests of kvctl cover the same commands.
    "secure-a-cluster#give-a-service-its-own-role",
    "publish-settings-from-git#detect-drift-in-one-document",
    "change-a-running-system#database-migrations",
    "call-customers-in-order#find-and-retry-a-stuck-customer",
    # These sections need a broken application, so tests/recipes/ctl runs their commands with real workers.
    "troubleshooting#no-handler-runs",
    "troubleshooting#why-is-this-queue-not-moving",
    "troubleshooting#find-or-cancel-a-job",
    "troubleshooting#why-did-it-fail",
    "troubleshooting#a-scheduled-job-does-not-run",
    "troubleshooting#take-an-instance-out-of-rotation",
    "troubleshooting#who-changed-this-setting",
    # tests/docs/test_on_call_guide.py runs these sections.
    "troubleshooting#a-lock-is-stuck",
    "troubleshooting#break-a-lock",
    "troubleshooting#a-service-has-no-leader",
}


def test_every_how_to_section_with_shell_commands_is_run_by_a_test_or_explicitly_exempt() -> None:
    guides = [*(DOCS / "how-to").glob("*.md"), DOCS / "troubleshooting.md"]
    # Blocks with a prompt and output are all run by tests/docs/test_tutorials.py or tests/docs/walkthroughs.
    names = [name for page in guides for name in sections(page)]
    printed = {name for name in names if any(not code.startswith(("$ ", "# Terminal")) for code in blocks(name))}
    files = [*Path(__file__).parent.glob("*.py"), *DOCS.parent.glob("tests/compatibility/foreign/*/steps.py")]
    source = "".join(file.read_text() for file in files)
    assert printed - set(re.findall(r'follow\("(.*?)"', source)) == {INSTALL, *NOT_RUN}


def secure_cluster(reader: Reader) -> None:
    reader.follow("secure-a-cluster#set-up-a-static-cluster")
    reader.follow("secure-a-cluster#issue-the-certificates")
    reader.follow("secure-a-cluster#start-with-tls")
    assert reader.follow("secure-a-cluster#connect-to-a-static-cluster").count("is healthy") == 3
    # The tests of backups expect this key.
    reader.desk.run("ETCDCTL_ENDPOINTS=10.0.0.1:2379 kvctl put greeting hello")


def add_users(reader: Reader) -> None:
    reader.follow("secure-a-cluster#create-a-role-and-a-user")
    reader.follow("secure-a-cluster#enable-authentication")
    assert "permission denied" in reader.follow("secure-a-cluster#authenticate")


def check_greeting(reader: Reader, *addresses: str) -> None:
    for address in addresses or [reader.site[name].address for name in reader.members]:
        assert reader.desk.until(f"ETCDCTL_ENDPOINTS={address}:2379 kvctl get greeting").endswith("greeting\nhello\n")


@pytest.mark.release
def test_documented_tls_backup_certificate_revocation_and_restore_steps_work_in_sequence(reader: Reader) -> None:
    secure_cluster(reader)
    reader.follow("back-up-and-restore#take-a-backup")
    reader.follow("back-up-and-restore#scheduled-backups")
    reader.site["node1"].until("ls /mnt/backups/*.db")
    as_the_unit = "nsenter --mount --target $(systemctl show --property MainPID --value kvserver)"
    assert "Read-only file system" in reader.site["node1"].attempt(f"{as_the_unit} touch /mnt/other").stdout

    assert "etcd_server_has_leader 1" in reader.follow("trace-and-monitor-services#scrape-metrics-over-tls")
    job, *_ = yaml.safe_load(reader.desk.run("cat monitoring/prometheus.yaml"))["scrape_configs"]
    curl = "curl -fsS --cacert {ca_file} --cert {cert_file} --key {key_file}".format(**job["tls_config"])
    for target in job["static_configs"][0]["targets"]:
        reader.desk.run(f"cd monitoring; {curl} {job['scheme']}://{target}/metrics")

    shown = "python3 -c " + shlex.quote("import ssl; print(ssl.get_server_certificate(('10.0.0.1', 2379)))")
    before = reader.desk.run(shown)
    reader.follow("secure-a-cluster#renew-certificates-in-a-static-cluster")
    assert reader.desk.run(shown) != before

    write = f"{as_client('shop')} kvctl put greeting spoiled"
    reader.desk.run(write)
    reader.follow("secure-a-cluster#revoke-certificates-in-a-static-cluster")
    for name in reader.members:
        machine = reader.site[name]
        assert reader.desk.attempt(f"ETCDCTL_ENDPOINTS={machine.address}:2379 {write} --command-timeout=1s").returncode
        machine.until("journalctl -u kvserver | grep 'was revoked'")
    reader.desk.run(f"kvserver cert client certs shop; {write}")

    reader.follow("back-up-and-restore#restore-a-static-cluster")
    check_greeting(reader)


@long
def test_troubleshooting_guide_steps_repair_ten_kinds_of_cluster_failure(reader: Reader) -> None:
    secure_cluster(reader)
    for failure in FAILURES:
        failure(reader)
        reader.desk.until("kvctl endpoint health")
    check_greeting(reader)


@needs(*other_programs.PROGRAMS)
def test_documented_nginx_haproxy_dns_and_php_integration_steps_work(reader: Reader) -> None:
    other_programs.take_part(reader)


@long
@pytest.mark.parametrize("by_name", [False, True])
def test_three_readme_commands_start_a_three_member_tls_cluster(reader: Reader, by_name: bool) -> None:
    [block] = blocks("README#run-it-on-three-machines")
    create, join, use = block.splitlines()
    reader.desk.run(f"{create}; for n in 1 2 3; do scp join.token 10.0.0.$n:/root/; done")
    if by_name:
        hosts = "echo multi on > /etc/host.conf; for n in 1 2 3; do echo 10.0.0.$n all >> /etc/hosts; done"
        reader.type(f"# on every member\n{hosts}")
        join = re.sub(r"--join \S+", "--join all --cluster-size 3", join)
    reader.type(f"# on every member\n{join} # keeps running")
    reader.site["node2"].until(f"[ $({use} | grep -c 'https://10.0.0..:2379') = 3 ]")


@long
def test_documented_join_token_deployment_can_be_secured_backed_up_and_restored(reader: Reader) -> None:
    node1 = reader.site["node1"]
    reader.follow("deploy-a-cluster#deploy-with-systemd")
    assert reader.follow("deploy-a-cluster#check-cluster-health").count("is healthy") == 3
    exports = reader.follow("secure-a-cluster#issue-a-client-certificate").partition("\n")[2]
    write = f"({exports} kvctl put greeting hello --command-timeout=2s)"
    node1.until(write)
    reader.follow("secure-a-cluster#revoke-certificates")
    node1.until(f"if {write}; then false; fi")
    reader.follow("secure-a-cluster#rotate-the-join-token")
    reader.follow("back-up-and-restore#back-up-the-cas")
    node1.run(blocks("back-up-and-restore#take-a-backup")[0])
    for machine in (reader.site["node2"], reader.site["node3"]):
        machine.run("mkdir authorities")
        node1.run(f"scp backup.db {machine.address}:/root/; scp authorities/* {machine.address}:/root/authorities/")
    node1.run("kvctl put greeting spoiled")
    reader.follow("back-up-and-restore#restore-a-backup")
    assert node1.run("kvctl get greeting") == "greeting\nhello\n"
    # The write must fail again, because the restored CA files include the certificate's revocation.
    node1.until(f"if {write}; then false; fi")


@long
def test_manuals_steps_give_an_application_a_role_that_allows_only_its_own_keys(reader: Reader) -> None:
    desk = reader.desk
    reader.follow("deploy-a-cluster#deploy-with-systemd")
    desk.write("/root/shop.py", "from recipes.sync import Service\nsvc = Service('shop')\n")
    reader.follow("deploy-a-cluster#connect-your-application")
    old_certificate = desk.run("cat $KVCTL_CERT")
    reader.follow("deploy-a-cluster#renew-a-client-certificate")
    assert desk.run("cat $KVCTL_CERT") != old_certificate
    reader.follow("deploy-a-cluster#save-a-backup")
    reader.site["node1"].run("kvctl snapshot status backup.db; ls authorities/*; systemctl stop kvserver")
    desk.until("kvctl put locks/pen 1; kvctl topics publish orders pen-1")
    assert "permission denied" in desk.attempt("kvctl put greeting hello").stdout


@long
@pytest.mark.parametrize("with_tls", [True, False])
def test_documented_steps_migrate_an_embedded_servers_data_to_a_three_member_cluster(
    reader: Reader, with_tls: bool
) -> None:
    desk = reader.desk
    reader.follow("run-without-a-server")
    reader.follow("run-without-a-server#back-up-the-directory")
    reader.follow("run-without-a-server#restore-it-on-the-cluster")
    create_token, setup = blocks("deploy-a-cluster#deploy-with-systemd")
    reader.type(create_token)
    if with_tls:
        reader.type(setup)
        reader.follow("run-without-a-server#issue-a-certificate")
    else:
        plain = "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379"
        assert plain in (DOCS / "how-to/run-without-a-server.md").read_text()
        reader.type(setup.replace("\nEND", f"\n{plain}\nEND"))
    assert reader.follow("run-without-a-server#switch-the-application") == "greeting\nhello\n"
    assert desk.run("kvctl member list").count("started") == 3


@long
def test_documented_systemd_unit_cleanly_stops_an_application_and_its_embedded_server(reader: Reader) -> None:
    desk = reader.desk
    (unit,) = re.findall(r"(?s)```ini\n(.*?)```", (DOCS / "how-to/run-without-a-server.md").read_text())
    desk.write("/etc/systemd/system/shop.service", unit)
    desk.write(
        "/opt/shop/shop.py",
        "from recipes.sync import Service\nsvc = Service('shop')\nsvc.task(name='note')(lambda: None)\n",
    )
    desk.run("useradd --system shop; ln -s /opt/kvserver /opt/shop/venv; systemctl start shop")
    leases = "kvctl --endpoints embedded:/var/lib/shop/data lease list"
    desk.until(f"test -S /var/lib/shop/data/embedded/socket; {leases} | grep 'found [1-9]'")
    desk.run("systemctl stop shop")
    assert desk.run("systemctl show --property Result --value shop") == "success\n"
    assert desk.attempt("grep -x kvserver-embed /proc/*/comm").returncode
    # kvctl must refuse to start the service's embedded server as root.
    assert "belongs to user" in desk.attempt(leases).stdout
    # No lease is left, which shows that the service could revoke its leases before its server stopped.
    assert desk.run(f"setpriv --reuid shop {leases}") == "found 0 leases\n"


@long
def test_documented_steps_convert_a_statically_configured_cluster_to_join_tokens(reader: Reader) -> None:
    secure_cluster(reader)
    reader.follow("secure-a-cluster#switch-to-join-tokens")
    node2, node4 = reader.site["node2"], reader.site["node4"]
    reader.site["node1"].run("scp join.token 10.0.0.2:/root/; scp join.token 10.0.0.4:/root/")
    setup = blocks("deploy-a-cluster#deploy-with-systemd")[1]
    node4.run(blocks(INSTALL)[1] + setup)
    node2.until("ls /var/lib/kvserver/admin.env")
    node2.run(setup.replace("useradd --system", "systemctl stop"))
    check_greeting(reader, node2.address, node4.address)


@long
def test_documented_steps_grow_a_single_server_into_a_three_member_cluster(reader: Reader) -> None:
    node1, setup = reader.site["node1"], blocks("deploy-a-cluster#deploy-with-systemd")[1]
    node1.run(re.sub(r"(?m)^(install|ETCD_JOIN|ETCD_TOKEN_FILE).*\n", "", setup))
    node1.run("kvctl put greeting hello")
    reader.follow("cluster-membership#scale-from-one-member-to-three")
    reader.members = ["node2", "node3"]
    reader.type(setup)
    node1.until("[ $(kvctl --endpoints 10.0.0.1:2379 member list | grep -c ', false') = 3 ]")
    node1.run("systemctl stop kvserver")
    check_greeting(reader)


@long
def test_documented_steps_enable_tls_on_a_plaintext_cluster_and_upgrade_it_without_data_loss(reader: Reader) -> None:
    reader.follow("secure-a-cluster#set-up-a-static-cluster")
    reader.follow("secure-a-cluster#start-without-tls")
    reader.desk.run("kvctl put greeting hello")
    reader.follow("back-up-and-restore#take-a-backup")
    reader.follow("secure-a-cluster#issue-the-certificates")
    reader.follow("secure-a-cluster#enable-tls-on-a-running-cluster")
    assert reader.desk.attempt("kvctl get greeting --command-timeout=1s").returncode
    reader.follow("secure-a-cluster#connect-to-a-static-cluster")
    assert "http:" not in reader.desk.run("kvctl member list")
    reader.type("# on every member\necho 'NEW = True' >> /path/to/checkout/kvserver/version.py")
    reader.follow("upgrade-a-cluster#upgrade-each-member")
    reader.type("# on every member\n/opt/kvserver/bin/python -c 'from kvserver.version import NEW'")
    reader.follow("upgrade-a-cluster#rolling-restart")
    check_greeting(reader)


@long
def test_documented_steps_replace_add_and_readdress_cluster_members_without_data_loss(reader: Reader) -> None:
    secure_cluster(reader)
    add_users(reader)
    reader.follow("cluster-membership#replace-a-member")
    check_greeting(reader)

    def on_node4(block: str) -> None:
        reader.type("# on node4\n" + block.partition("\n")[2])

    on_node4(blocks(INSTALL)[1])
    on_node4(blocks("secure-a-cluster#set-up-a-static-cluster")[0])
    reader.desk.run("kvserver cert member certs node4 10.0.0.4; scp certs/members/node4/* 10.0.0.4:/etc/kvserver/")
    on_node4(blocks("secure-a-cluster#issue-the-certificates")[1])
    reader.follow("cluster-membership#add-a-learner")
    on_node4(blocks("cluster-membership#replace-a-member")[-1])
    reader.follow("cluster-membership#promote-the-learner")
    check_greeting(reader, "10.0.0.4")

    reader.site["node3"].run("ip address add 10.0.0.9/24 dev eth0; ip route replace 10.0.0.0/24 dev eth0 src 10.0.0.9")
    reader.follow("cluster-membership#change-a-members-address")
    check_greeting(reader, "10.0.0.9")


@long
@pytest.mark.release
@pytest.mark.parametrize("forced", [False, True])
def test_documented_steps_recover_a_cluster_from_its_last_surviving_member(reader: Reader, forced: bool) -> None:
    secure_cluster(reader)
    add_users(reader)
    check_greeting(reader)
    for name in ("node2", "node3"):
        reader.site[name].run("systemctl stop kvserver; rm -r /var/lib/kvserver")
    reader.desk.until("ETCDCTL_ENDPOINTS=10.0.0.1:2379 kvctl endpoint status | grep 'no leader'")
    if forced:
        reader.follow("back-up-and-restore#force-a-single-member-cluster")
    reader.follow("back-up-and-restore#take-a-backup")
    reader.follow("back-up-and-restore#restore-a-static-cluster")
    check_greeting(reader)


@long
def test_documented_steps_migrate_data_to_etcd_and_back(reader: Reader) -> None:
    desk = reader.desk
    reader.follow("secure-a-cluster#set-up-a-static-cluster")
    reader.follow("secure-a-cluster#start-without-tls")
    desk.run("kvctl put greeting hello")
    check_greeting(reader)
    reader.follow("migrate-to-or-from-etcd#to-etcd")
    check_greeting(reader, "127.0.0.1")
    desk.write("/etc/hosts", "127.0.0.1 localhost new\n10.0.0.1 old\n")
    reader.follow("migrate-to-or-from-etcd#mirror-a-prefix-without-downtime")
    desk.run("kvctl put config/colour blue; unset ETCDCTL_ENDPOINTS")
    desk.until("kvctl get config/colour | grep blue")
    reader.close_terminals()

    desk.write("/etc/hosts", f"127.0.0.1 localhost\n{desk.address} old\n")
    urls = f"--listen-client-urls=http://{desk.address}:2379 --advertise-client-urls=http://old:2379"
    reader.type(f"etcd {urls} --listen-peer-urls=http://{desk.address}:2380 # keeps running")
    desk.until("kvctl --endpoints old:2379 put greeting hello")
    reader.follow("migrate-to-or-from-etcd#from-a-running-etcd")
    check_greeting(reader, "127.0.0.1")
    reader.close_terminals()
    reader.follow("migrate-to-or-from-etcd#from-an-etcd-data-directory")
    check_greeting(reader, "127.0.0.1")


@pytest.fixture
def developer(reader: Reader) -> Reader:
    """A reader with an active environment and a server, as after "Getting started"."""
    reader.desk.run(". /opt/kvserver/bin/activate; systemd-run --working-directory=/root /opt/kvserver/bin/kvserver")
    reader.desk.until("kvctl endpoint health")
    return reader


@long
def test_fastapi_flask_and_gunicorn_guides_produce_working_applications(developer: Reader) -> None:
    desk = developer.desk
    developer.save_program("use-with-web-frameworks#fastapi", "service.py")
    developer.follow("use-with-web-frameworks#fastapi")
    desk.until("kvctl services greeter | grep :8001")
    assert "hello, ada" in developer.follow("use-with-web-frameworks#try-fastapi")
    desk.until("curl 127.0.0.1:8001/greet/ada | grep 'good evening, ada'")

    developer.save_program("use-with-web-frameworks#flask", "shop.py")
    developer.follow("use-with-web-frameworks#flask")
    desk.until("curl 127.0.0.1:8000")
    assert "99 left" in developer.follow("use-with-web-frameworks#try-flask")
    developer.close_terminals()

    developer.save_program("use-with-gunicorn#gunicorn", "gunicorn.conf.py")
    developer.follow("use-with-gunicorn#gunicorn")
    desk.until("kvctl services shop | grep :8000")
    assert "98 left" in developer.follow("use-with-web-frameworks#try-flask")


@long
def test_celery_guide_starts_a_worker_and_a_beat_scheduler_that_records_its_last_run(developer: Reader) -> None:
    desk = developer.desk
    desk.run("export BROKER=memory://")
    developer.save_program("migrate-from-celery#keep-celery", "tasks.py")
    developer.follow("migrate-from-celery#keep-celery")
    developer.follow("migrate-from-celery#high-availability-for-celery-beat")
    desk.until("grep concurrency terminals.log")
    desk.until("kvctl get beats/shop/fee | grep last_run")


@long
def test_documented_shell_script_runs_a_daily_job_only_once(developer: Reader) -> None:
    desk = developer.desk
    desk.run(r"printf '#!/bin/sh\necho made >> backups\n' > backup; chmod +x backup")
    for _ in range(3):
        developer.type(blocks("kvctl#run-a-script-once")[-1])
    assert desk.run("cat backups") == "made\n"
