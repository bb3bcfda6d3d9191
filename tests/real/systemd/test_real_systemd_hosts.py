"""docs/guides/hosts.md as printed, on booted hosts without Docker: psql, nginx, the resolver's missing step, and the NAS."""

import re
from contextlib import closing

import pytest

from meshctl.lab import wires
from tests.real.rigs.booted import BootedLan, base, wait_for
from tests.real.rigs.bootedmesh import UNIT_S, VERSION, form, knows, wait_ready
from tests.support import debian, manual
from tests.support.sockets import Server

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

GUIDE = manual.page("docs/guides/hosts.md")
ATTACH, DETACH = manual.steps(GUIDE)[0].line, manual.example(GUIDE, "detach shop_default")
PSQL, NGINX = manual.example(GUIDE, "psql -h db."), manual.example(GUIDE, "proxy_pass")
NAS_UNIT, NAS_START = manual.example(GUIDE, "[Unit]"), manual.example(GUIDE, "enable --now nas")

PACKAGES = ("postgresql", "nginx", "dnsmasq-base")
SITE, SITES_ADDRESS, NAS = "192.0.2.1", "203.0.113.80", "192.168.1.50"
RUN = "systemd-run --collect --unit {0} meshctl run shop_default --name {0} --"
POSTGRES = "/usr/lib/postgresql/15/bin"


@pytest.fixture(scope="module")
def lan(packages):
    """The first host has the site's resolver. The second is a plain Debian server that uses it."""
    made = BootedLan(2, PACKAGES)
    try:
        first, second = made.hosts
        serve = f"dnsmasq --no-hosts --no-resolv --bind-interfaces --listen-address={SITE} --local=/#/"
        first.sh(f"{serve} --address=/wiki.office.example/{SITES_ADDRESS}")
        for host in made.hosts:
            host.sh("rm -f /etc/resolv.conf")
            host.write("/etc/resolv.conf", f"nameserver {SITE}\nsearch office.example\n")
        second.write("/etc/apt/apt.conf.d/99yes", 'APT::Get::Assume-Yes "true";\n')
        form(made, packages[VERSION])
        install = ("--install-recommends", "install", "systemd-resolved")
        debian.provide_downloads(second.root, base(*PACKAGES), "bookworm", *install)
        yield made
    finally:
        made.remove()


def reboot(host, prepare=lambda: None):
    host.power_off()
    host.clear_network()
    prepare()
    host.boot()
    wait_ready(host)


def prints(host, script, text):
    wait_for(f"{script} prints {text}", lambda: text in host.sh(script, check=False), UNIT_S)


def test_psql_and_nginx_reach_containers_by_name_also_after_a_reboot(lan):
    first, second = lan.hosts
    first.sh(f"""
        meshctl network create shop_default
        install -d -o postgres /srv/db; cd /; runuser -u postgres -- {POSTGRES}/initdb -A trust /srv/db
        echo host all all all trust >>/srv/db/pg_hba.conf
        {RUN.format("db")} runuser -u postgres -- {POSTGRES}/postgres -D /srv/db -h '*' -k /srv/db
        mkdir /srv/web; echo the shop >/srv/web/index.html
        {RUN.format("web")} python3 -m http.server -d /srv/web
    """)
    wait_for("the network", lambda: knows(second, "shop_default"), UNIT_S)
    said = second.sh(f"{ATTACH} 2>&1")
    address = re.search(r"ips: +([\d.]+)", said)[1]
    assert "(at present: 80/tcp)" in said  # nginx's default site; PostgreSQL listens only on loopback

    second.write("/etc/nginx/conf.d/shop.conf", NGINX)
    second.sh("systemctl reload nginx")
    prints(second, "curl -s localhost:8080", "the shop")  # nginx needs no resolver on the host

    second.sh(re.search(r"warning: this host's programs cannot resolve .*; run: (.*)", said)[1])
    second.write(
        "/etc/systemd/system/bound.service",
        f"[Unit]\nAfter=meshd.service\n[Install]\nWantedBy=multi-user.target\n"
        f"[Service]\nExecStart=python3 -m http.server -b {address} -d /etc/nginx/conf.d 9000\n",
    )
    second.sh("systemctl enable --now bound")

    def all_works():
        prints(second, f"{PSQL.strip()} -Atc 'select inet_client_addr()'", address)
        prints(second, "getent ahostsv4 wiki", SITES_ADDRESS)
        prints(first, f"meshctl run shop_default -- curl -s {second.name}:8080", "the shop")
        prints(first, f"meshctl run shop_default -- curl -s {second.name}:9000", "shop.conf")
        assert "warning" not in second.sh(f"{ATTACH} 2>&1")
        assert re.search(r"ok +host's names", second.sh("meshctl doctor", check=False))
        for target in ("db", "db.shop_default.mesh.internal"):
            assert "\nfine: " in second.sh(f"meshctl trace {second.name} {target} --port 5432")

    all_works()
    reboot(second)
    all_works()

    first.sh(f"systemctl stop web; {RUN.format('web')} python3 -m http.server -d /srv/web")
    prints(second, "curl -s --max-time 2 localhost:8080", "the shop")  # nginx follows the new address
    second.sh(DETACH)
    assert address not in second.sh("ip address")


def test_unit_gives_a_machine_on_the_lan_a_name_also_after_a_reboot(lan):
    first, second = lan.hosts
    nas = f"{second.ns}-nas"

    def plug_in():
        """Connect the machine to a LAN that only the second host has. It has no route beyond that."""
        wires.ip("-n", nas, "link", "add", "eth0", "type", "veth", "peer", "name", "eth1", "netns", second.ns)
        for ns, device, address in ((nas, "eth0", NAS), (second.ns, "eth1", "192.168.1.2")):
            wires.ip("-n", ns, "address", "add", f"{address}/24", "dev", device)
            wires.ip("-n", ns, "link", "set", device, "up")

    def is_reached():
        for kind in ("tcp", "udp"):
            call_nas = f"exec 3<>/dev/{kind}/nas/8000; echo >&3; timeout 2 head -1 <&3"
            prints(first, f"meshctl run blue -- timeout 5 bash -c '{call_nas}'", "nas 192.168.1.2")
        first.sh("meshctl run blue -- ping -c 1 -W 5 nas")

    wires.ip("netns", "add", nas)
    try:
        plug_in()
        with closing(Server(nas, "nas")):
            second.write("/etc/systemd/system/nas.service", NAS_UNIT)
            second.sh(NAS_START)
            is_reached()
            second.sh("systemctl restart meshd nas")
            is_reached()
            wires.ip("-n", nas, "link", "delete", "eth0")
            reboot(second, plug_in)
            is_reached()
            second.sh("systemctl disable --now nas")
            assert "nas" not in second.sh("meshctl endpoint ls; ip netns")
    finally:
        wires.ip("netns", "delete", nas)
