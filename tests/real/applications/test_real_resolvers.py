"""Real resolvers in containers: glibc, musl, Go's own resolver and nginx."""

import os
import shutil
import subprocess
import time
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab import dnssite
from tests.lab.dnssite import ANSWERS, CLOSED, FIRST, FIRST6, SECOND
from tests.support.getaddrinfo import C_SOURCE

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

GO_SOURCE = """
package main

import ("fmt"; "net"; "os"; "strings")

func main() {
    for _, name := range os.Args[1:] {
        found, _ := net.LookupHost(name)
        fmt.Println(strings.Join(found, " "))
    }
}
"""
NGINX_CONF = """
daemon off; master_process off; pid {folder}/pid; events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}; proxy_temp_path {folder}; fastcgi_temp_path {folder};
    uwsgi_temp_path {folder}; scgi_temp_path {folder};
    resolver {resolver} valid=1s ipv6=off;
    resolver_timeout 2s;
    server {{ listen 8080; location / {{ proxy_pass http://$arg_name:8081; }} }}
    server {{ listen 8081; return 200 $server_addr; }}
}}
"""
OUTSIDE6 = dnssite.RECORDS["AAAA"]


def need(program):
    return shutil.which(program, path=f"{os.environ['PATH']}:/usr/sbin") or pytest.skip(f"needs {program}")


@pytest.fixture(scope="module", params=["glibc", "musl", "go"])
def program(request, world):
    """A program that prints the addresses of each name on its command line."""
    made = world.folder / request.param
    source = made.with_suffix(".go" if request.param == "go" else ".c")
    source.write_text(GO_SOURCE if request.param == "go" else C_SOURCE)
    compiler, *flags = {"glibc": ["cc"], "musl": ["musl-gcc", "-static"], "go": ["go", "build"]}[
        request.param
    ]
    go = {
        "CGO_ENABLED": "0",
        "GOCACHE": str(world.folder / "cache"),
        "GOPROXY": "off",
        "HOME": str(world.folder),
    }
    subprocess.run([need(compiler), *flags, "-o", made, source], env=os.environ | go, check=True)
    return made


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """One host, the site's resolvers, and the container ``web``, which has no IPv6 address."""
    lab = Lab.up(1, tmp_path_factory.mktemp("resolvers") / "lab")
    try:
        (host,) = lab.hosts
        with dnssite.site_on(lab):
            host.json("network", "create", "blue")
            host.json("network", "create", "dual", "--ipv6")
            ns = lab.container("web")
            (web,) = host.json("attach", "blue", "--netns", ns, "--name", "web")["ips"]
            host.json("attach", "dual", "--netns", ns, "--ifname", "eth1", "--name", "client")
            yield SimpleNamespace(host=host, ns=ns, web=web.partition("/")[0], folder=lab.dir)
    finally:
        lab.down()


def addresses(output):
    return [set(line.split()) for line in output.splitlines()]


def resolve(world, program, resolv_conf, *names):
    """Resolve names in the attached container, with a resolv.conf that only this process sees."""
    (world.folder / "resolv.conf").write_text(resolv_conf)
    script = 'mount --bind "$0" /etc/resolv.conf && exec "$@"'
    private = [
        "unshare",
        "--mount",
        "--propagation",
        "private",
        "sh",
        "-c",
        script,
        world.folder / "resolv.conf",
    ]
    argv = ["ip", "netns", "exec", world.ns, *private, program, *names]
    return addresses(subprocess.run(argv, capture_output=True, text=True, check=True).stdout)


def use(world, resolv_conf, domain="corp.example"):
    """Give the host a resolv.conf, and wait until the daemon has read its search domain."""
    dnssite.use_resolv_conf(world.host, resolv_conf, until=FIRST)
    wait_for("meshd answers", 30, lambda: dnssite.ask(world.ns, f"web.{domain}", timeout=1) == [world.web])


@contextmanager
def stopped(host):
    host.stop()
    try:
        yield
    finally:
        host.start()


@pytest.mark.parametrize("domain", ["corp.example", "silent.example"])
@pytest.mark.parametrize("ndots", [1, 5])
def test_cluster_names_win_over_a_wildcard_and_over_a_silent_resolver(world, program, domain, ndots):
    resolv_conf = f"search {domain}\nnameserver {FIRST}\noptions ndots:{ndots} timeout:30\n"
    use(world, resolv_conf, domain)
    names, wanted = ("web", "web.blue", "web.blue.mesh.internal"), [{world.web}] * 3
    assert resolve(world, program, resolv_conf, *names) == wanted
    assert addresses(world.host.meshctl("run", "blue", "--", str(program), *names).stdout) == wanted


def test_a_command_still_finds_the_sites_machine_that_has_a_containers_name(world, program):
    use(world, f"search corp.example\nnameserver {FIRST}\n")
    found = world.host.meshctl("run", "blue", "--", str(program), "web.corp.example", "wiki").stdout
    assert addresses(found) == [{ANSWERS[FIRST], OUTSIDE6}] * 2


@pytest.mark.parametrize("ndots", [1, 5])
def test_a_stopped_containers_name_is_not_found_in_the_search_domain(world, program, ndots):
    resolv_conf = f"search corp.example\nnameserver {FIRST}\noptions ndots:{ndots}\n"
    use(world, resolv_conf)
    world.host.meshctl("run", "blue", "--name", "db", "--", "true")
    names = ("db", "db.blue", "wiki")
    wanted = [set(), set(), {ANSWERS[FIRST], OUTSIDE6}]
    assert resolve(world, program, resolv_conf, *names) == wanted
    assert addresses(world.host.meshctl("run", "blue", "--", str(program), *names).stdout) == wanted


def test_other_names_resolve_alike_with_meshd_on_and_off_for_every_form_of_nameserver_line(world, program):
    servers = [
        *(
            FIRST,
            f"{SECOND} # a comment",
            FIRST6,
            f"::ffff:{SECOND}",
            "0300.0.2.101",
            "fe80::1%eth1",
            "0.0.0.0",
        ),
        *(f"{first}\nnameserver {SECOND}" for first in (CLOSED, "127.0.0.1", "nonsense")),
        f"{FIRST}\noptions use-vc edns0 single-request",
    ]
    files = [f"options timeout:1 attempts:1\nnameserver {each}\n" for each in servers]
    names = ("www.example.com", "code-3.example.", "code-2.example.")
    use(world, "".join([*files, "search corp.example\n"]))

    def resolve_all():
        return {text: resolve(world, program, text, *names) for text in files}

    on = resolve_all()
    for text in files:
        if on[text][0]:
            assert resolve(world, program, text, "web") == [{world.web}], text
    with stopped(world.host):
        assert resolve_all() == on
    assert on[files[0]] == [{ANSWERS[FIRST], OUTSIDE6}, set(), set()]


def test_a_slow_resolver_is_waited_for(world, program):
    use(world, f"search corp.example\nnameserver {FIRST}\n")
    assert resolve(world, program, f"nameserver {FIRST}\n", "slow.example") == [{ANSWERS[FIRST], OUTSIDE6}]


def test_nginx_follows_when_meshd_dies_and_comes_back(world):
    use(world, f"search corp.example\nnameserver {FIRST}\n")
    inside = ["ip", "netns", "exec", world.ns]
    subprocess.run([*inside, "ip", "address", "add", ANSWERS[FIRST], "dev", "lo"], check=True)
    conf = world.folder / "nginx.conf"
    conf.write_text(NGINX_CONF.format(folder=world.folder, resolver=FIRST))

    def page(name):
        argv = [*inside, "curl", "-s", "-m", "5", "--noproxy", "*", f"http://127.0.0.1:8080/?name={name}"]
        time.sleep(0.2)
        return subprocess.run(argv, capture_output=True, text=True, check=False).stdout

    def proxies_to(name, address):
        wait_for(f"nginx finds {name} at {address}", 25, lambda: page(name) == address)

    with subprocess.Popen([*inside, need("nginx"), "-e", "stderr", "-c", conf]) as nginx:
        try:
            proxies_to("web", world.web)
            for end in (world.host.kill, world.host.stop):
                end()
                try:
                    proxies_to(f"{end.__name__}.example", ANSWERS[FIRST])
                    wait_for("nginx's cached answer expires", 25, lambda: page("web") != world.web)
                    assert page("web") != ANSWERS[FIRST]
                finally:
                    world.host.start()
                proxies_to("web", world.web)
        finally:
            nginx.kill()
