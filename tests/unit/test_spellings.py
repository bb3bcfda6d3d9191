"""A value in the spelling of Docker, Compose or Kubernetes means the same here, or is refused with our form."""

import click
import pytest
import trio

from meshctl.commands import attach, network
from meshctl.errors import WrongUsage
from meshctl.listing import LABELS, Column, ListTable
from meshctl.params import DURATION
from meshd import config
from meshd.core.plan import portranges
from meshd.core.state.networks import docker
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import MeshdError
from meshd.features.policy.model import selectors
from meshd.features.services.model import checkinput, checkspec, labelspec, spec
from meshd.runtimes.cni import config as cni
from tests.support.applying import apply
from tests.support.world import World

WEB = spec.Settings(("80:80/tcp",), (), (), "", affinity=False)


def check(text):
    stored = spec.parse_settings(WEB._replace(check=text)).check
    assert checkspec.parse(stored) == checkinput.parse_user_check(stored) == checkinput.parse_user_check(text)
    return stored


def label(text):
    stored = labelspec.format_label(*labelspec.parse(text, "web")[:2])
    assert labelspec.format_label(*labelspec.parse(stored, "")[:2]) == stored
    return stored


def publish(text):
    return str(portranges.parse("publish", text))


def rule_port(text):
    return str(selectors.parse_port(text))


def end(text):
    return str(selectors.parse_operator_selector(text))


def select(text):
    return ",".join(spec.parse_settings(WEB._replace(selector=(text,))).selector)


def option(text):
    return NetworkRequest("blue", options=dict([text.split("=")])).options


def docker_broadcast(text):
    return docker.read(docker.CreateArguments("abc", {"broadcast": text}, ())).broadcast


def cni_args(text):
    return cni.parse_cni_args({"CNI_ARGS": text})


def cni_key(text):
    return cni.read_config(f'{{"name": "blue", {text}}}'.encode(), "ADD")


def in_file(text):
    async def run():
        await apply(World().hosts[0], f"[network.blue.service.web]\nports = 80\n{text}")

    trio.run(run)


def setting(text):
    return config.parse(text, "meshd.toml")


def duration(text):
    return DURATION.parse(text)


def rows(table):
    return [(read, *row) for read, some in table.items() for row in some.items()]


MEANINGS = {
    check: {
        "http://localhost:8000/health": "http:8000:/health",
        "HTTP://LocalHost:8000/Health": "http:8000:/Health",
        "http://127.0.0.1/up": "http:80:/up",
        "https://[::1]": "https:443:/",
        "http://:8000?full=1": "http:8000:/?full=1",
        "http:///up": "http:/up",
        "http://healthz": "http:/healthz",
        "http:8000/up": "http:8000:/up",
        "tcp://localhost:5432": "tcp:5432",
        "tcp://5432": "tcp:5432",
        " TCP ": "tcp",
        "http:/up, timeout=5s, failures=3": "http:/up timeout=5s failures=3",
        "http:/up;": "http:/up",
        "tcp interval=1m30s timeout=500ms": "tcp timeout=0.5s interval=90s",
        "http:/up?of=db,cache&timeout=5s": "http:/up?of=db,cache&timeout=5s",
        "http:/v1/db:ping;v=2": "http:/v1/db:ping;v=2",
        "http:/read/mq:type=Broker,service=Health": "http:/read/mq:type=Broker,service=Health",
        "http:/img/w=1,h=1/a.png": "http:/img/w=1,h=1/a.png",
        "http:/#/login": "http:/",
        "http:80://up": "http:80://up",
    },
    label: {
        "53/UDP": "web 53:53/udp",
        "udp 53/udp": "udp 53:53/udp",
        "udp 53/tcp": "udp 53:53/tcp",
        "24-7 80": "24-7 80:80/tcp",
        "90-99/tcp 80": "web 90-99:90-99/tcp 80:80/tcp",
        "80 check=http://localhost:81/up, check-timeout=5s": "web 80:80/tcp check=http:81:/up check-timeout=5s",
    },
    rule_port: {"53/UDP": "53/udp"},
    end: {"app==web": "app=web", "tier = a, app == b": "app=b,tier=a", "at=a:b": "at=a:b"},
    select: {"app==web": "app=web", "tier=a, app=b": "app=b,tier=a"},
    option: {
        "encrypted=True": {"encrypted": "yes"},
        "encrypted=off": {"encrypted": "no"},
        "kubernetes=false": {},
        "default-route=0": {"default-route": "no"},
        "isolate-ports=ON": {"isolate-ports": "yes"},
    },
    docker_broadcast: {"True": True, "1": True, "off": False},
    cni_args: {"ip=10.1.0.9;Mac=02:00:00:00:00:01": {"IP": "10.1.0.9", "MAC": "02:00:00:00:00:01"}},
    duration: {"1m30s": 90, "500ms": 0.5, "7d": 604_800, "1.5": 1.5},
}

ADVICE = {
    check: {
        "http://web:8000/up": "write http:8000:/up",
        "https://shop.example/up": "write https:443:/up host=shop.example",
        "http://api/up": "or http:/api/up if it is a path",
        "http://user:secret@localhost/up": "http:PORT:/PATH",
        "http://localhost:$PORT/up": "http:PORT:/PATH",
        "http://localhost:0/up": "http:PORT:/PATH",
        "http:/localhost:8000/up": "give no host",
        "http:/up:8000": "the port before the path",
        "http:/api/up:8000": "the port before the path",
        "CMD curl -f http://localhost:8000/up || exit 1": "write http:8000:/up",
        '["CMD","curl","-f","http://localhost/up"]': "write http:80:/up",
        "CMD-SHELL pg_isready": "HEALTHCHECK",
        "/up": "write http:/up",
        "GET /up": "write http:/up",
        "http /up": "write http:/up",
        "localhost:8000/up": "write http:8000:/up",
        "tcp 5432": "write tcp:5432",
        "'http:/up'": "write http:/up",
        "NONE": "--no-check",
        " ": "http:PORT:/PATH",
        "http:/up,timeout=5s,interval=9s": ": http:/up timeout=5s interval=9s",
        "http:/up?a=1;timeout=5s": ": http:/up?a=1 timeout=5s",
        "http:/up:timeout=5s": ": http:/up timeout=5s",
        "http:/up,status=200": ": http:/up status=200",
        "http:/up&timeout=5s": ": http:/up timeout=5s",
        'http:/up"': 'remove "',
        "http:/${PATH}": "remove {",
        "tcp retries=3": "write failures=3",
        "tcp periodSeconds=10": "write interval=10",
        "tcp --health-timeout=3s": "write timeout=3s",
        "tcp start_period=30s": "leave out start_period",
        "tcp interval=1m30": "such as 5s",
    },
    label: {
        "udp 53": "write 53/udp",
        "TCP 80": "write 80/tcp",
        "53 udp": "write 53/udp",
        "udp:53": "write 53/udp",
        "53:udp": "write 53/udp",
        "port 80": "write 80;",
        "port=80": "write just 80",
        "publish 8080:80": "write 80 publish=8080:80",
        "spread 80": "write 80 spread",
        "8000-8010 80": "write 8000-8010/tcp",
        "published=8080,target=80": "write 80 publish=8080:80",
        "80 sessionAffinity=ClientIP": "write just affinity",
        "80 check=http:/up,affinity": "http:/up affinity",
        "80 check=tcp timeout=5s": "write check-timeout=5s",
        "80 check=tcp check-retries=3": "write check-failures=3",
        "80 check=CMD curl -f localhost": "runs no command",
        "80 https=true": "such as shop.example.com",
        "80 https=443": "such as shop.example.com",
        "80 https=Host(`a.example`)": "such as a.example,",
        "80 https=https://a.example/": "such as a.example,",
    },
    publish: {
        "target=53,published=5353,protocol=udp,mode=ingress": "write 5353:53/udp",
        "published=8080,target=80,host_ip=127.0.0.1": "[ADDRESS:]",
        "port: 80, targetPort: 8000": "write 80:8000",
        "8080->80/tcp": "write 8080:80/tcp",
        "tcp://:80": "write 80/tcp",
        " 8080 : 80": "write 8080:80",
        "80,443": "separately: 80 and 443",
    },
    rule_port: {"udp/53": "write 53/udp", "udp": "1-65535/udp", "80:90": "8000-8100", "*": "give no port"},
    end: {
        "app!=web": "cannot exclude",
        "app notin (a)": "cannot exclude",
        "app in (a,b)": "app=a",
        "app: web": "write app=web",
        "label=app=web": "write app=web",
        "app=web tier=a": "write app=web,tier=a",
        "10/8": "CIDR",
        "db/5432": "CIDR",
        "53/udp": "CIDR",
        "svc/web": "write web",
        "db:5432": "port separately",
        "*.example.com": "write domain:*.example.com",
        "https://example.com/": "write domain:example.com",
        "10.0.0.1-10.0.0.9": "CIDR",
    },
    select: {"!app": "cannot exclude", "app:web": "write app=web", '"app=web"': "write app=web"},
    cni_key: {'"ipMasq": "false"': "remove the key"},
    in_file: {
        'check = ["CMD", "true"]': 'check = "http:',
        'select = {app = "web"}': 'select = "app=web',
        'select = "app in (a,b)"': "app=a",
        "publish = [{published = 8080, target = 80}]": '["8080:80"]',
        'affinity = "ClientIP"': "true or false",
    },
    setting: {
        'metrics.listen = ":9100"': "0.0.0.0:9100",
        'gossip.seeds = ["tcp://host2:7947"]': "write host2:7947",
        'gossip.seeds = ["a:1,b:2"]': "separately",
        'docker.socket = "unix:///run/docker.sock"': "leave out unix://",
        'docker.names = "yes"': "true or false",
    },
}


@pytest.mark.parametrize(("read", "text", "meaning"), rows(MEANINGS))
def test_an_unambiguous_spelling_is_stored_in_our_own(read, text, meaning):
    assert read(text) == meaning


@pytest.mark.parametrize(("read", "text", "advice"), rows(ADVICE))
def test_another_spelling_is_refused_with_the_right_form(read, text, advice):
    with pytest.raises(MeshdError) as caught:
        read(text)
    assert advice in f"{caught.value.what}; {caught.value.hint}"


@pytest.mark.parametrize("default_name", ["", "publish"])
def test_a_keyword_is_a_name_where_it_can_only_be_one(default_name):
    assert labelspec.parse("publish 80", default_name).name == "publish"


def test_values_that_an_earlier_version_stored_keep_their_meaning_and_block_no_update():
    stored = WEB._replace(check="http://api/up", https=("true",))
    assert checkspec.parse(stored.check).path == "//api/up"
    assert spec.parse_settings(stored._replace(spread=True), stored=stored) == stored._replace(spread=True)


LISTING = ListTable(Column("NAME", "name"), Column("STATE", "state"), Column("SPREAD", "spread"), LABELS)


@pytest.mark.parametrize(
    "text", ["name==web", "state=Ready", "spread=true", "label=app==web", "label=a=1,app=web"]
)
def test_a_filter_finds_what_it_means(text):
    web = {"name": "web", "state": "ready", "spread": True, "labels": {"a": "1", "app": "web"}}
    db = {"name": "db", "state": "starting", "spread": False, "labels": {"a": "1", "app": "db"}}
    assert [*filter(LISTING.filter([text]), [web, db])] == [web]


@pytest.mark.parametrize("text", ["name!=web", "label=app!=web", "label=!app", "label=app in (a,b)"])
def test_a_filter_with_an_unknown_operator_is_refused(text):
    with pytest.raises(WrongUsage, match="not supported"):
        LISTING.filter([text])


@pytest.mark.parametrize(
    ("command", "line", "advice"),
    [
        (network.create, "blue --opt routed=ipv4 --opt routed=ipv6", "write routed=ipv4,ipv6"),
        (attach.attach, "blue --label metrics.port=:9100", "just a port number"),
    ],
)
def test_an_option_that_would_be_ignored_is_refused(command, line, advice):
    with pytest.raises(click.UsageError, match=advice):
        command.main(line.split(), standalone_mode=False)
