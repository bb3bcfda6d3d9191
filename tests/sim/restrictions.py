"""Random histories of ordinary commands and events, and a model of the restrictions that the user has made.

The commands run in a thread, and call the API of any host in memory as meshctl does. Only a step that says
so lifts a restriction in the model, and after every step all hosts must agree with the model.
"""

import base64
import itertools
import json
from dataclasses import dataclass, field
from pathlib import Path

from meshctl.compose.local import teardown
from meshctl.compose.model import networks as compose
from meshctl.compose.model import placement
from meshctl.compose.model.project import Project
from meshd.core.plan import desired
from meshd.core.state.networks.encrypted import is_encrypted
from meshd.features.endpoints.detach import detach
from tests.support.attaching import ask
from tests.support.composehosts import MemoryClient, in_daemon
from tests.support.publichosts import open_host_ports
from tests.support.world import World, attach
from tests.unit.runtimes.docker.dockerd import DockerProject, Engine

HOME = "192.0.2"
SITES = {HOME: f"{HOME}.0/24", "10.7.0": "10.7.0.0/24", "192.0.3": None}  # the last one is public
SUBNETS = [f"172.{number}.0.0/16" for number in (18, 19, 20)]
DATABASES = ("pg16", "pg17")
HOSTS_MAX = 5


@dataclass
class App:
    """An application with the callers web and intern, two databases, and perhaps a service db for one."""

    name: str
    port: int  # the host port on which it publishes db
    docker: DockerProject | None = field(
        default=None, repr=False
    )  # with plain Compose; otherwise it uses meshctl compose
    network: bytes = field(default=b"", repr=False)  # while it is up
    containers: dict = field(
        default_factory=dict, repr=False
    )  # the number of each one's host, and its endpoint's id
    backend: str = ""  # the database that db selects, or "" without that service
    published: str | None = None  # what follows the port, such as "" or "@*"
    is_isolated: bool = False  # an isolation names db, and a rule admits web to it
    closed: set = field(default_factory=set)  # the databases that the isolation has covered
    is_encrypted: bool = False

    def service(self):
        ports = [] if self.published is None else [f"{self.port}:5432{self.published}"]
        return {"ports": ["5432"], "selector": [f"app={self.backend}"], "published": ports}


class History:
    def __init__(self, random, folder: Path):
        self.random, self.folder = random, folder
        self.world = World(2)
        self.steps = []
        self.sites = [HOME, HOME]  # by the host's number
        self.withheld = [set(), set()]  # the applications that a host must not publish unless it is named
        self.engines = {}
        self.apps = [
            App("shop", 5432),
            *(App(f"app{n}", n, DockerProject(f"app{n}_default")) for n in (81, 82)),
        ]
        self._cookies = itertools.count(100)
        for app in self.apps[1:]:  # a seed's ids must not depend on the tests that ran before
            app.docker.ids = (f"{number:012}" + "a" * 52 for number in self._cookies)

    def run(self, count):
        for number in range(2):
            self._start(number)
        # Each history omits some steps, because one kind of restriction can hide the loss of another.
        optional = [self.join, self.set_service, self.apply, self.isolate, self.lift, self.encrypt]
        omitted = self.random.sample(optional, self.random.randrange(5))
        for _ in range(count):
            app = self.random.choice(self.apps)
            steps = [self.join, self.restart, self.up, self.up]
            if app.network:
                steps[2:] = [self.down] * 3 + [self.set_service] * 3 + [self.recreate, self.apply]
                steps += [self.remove_service, self.isolate, self.isolate, self.lift, self.encrypt]
            step = self.random.choice([each for each in steps if each not in omitted])
            self.steps.append(f"{step.__name__} {app.name}")
            try:
                step(app)
                self.check()
            except Exception as error:
                error.add_note("\n".join([*self.steps, *map(str, self.apps)]))
                raise

    def _start(self, number):
        host = self.world.hosts[number]
        host.features.services.newcomer.start()
        self.world.heal()
        names = self.engines[number].names if number in self.engines else {}
        self.engines[number] = Engine(host)
        self.engines[number].names = names
        host.kernel.own_links = lambda _: desired.desired_kernel_state(host.view()).links
        host.kernel.forget_udp_flows = lambda *_: None

    def _any_host(self):
        return self.random.randrange(len(self.world.hosts))

    def _private_host(self):
        """Choose a host for a container. A public one would be kept off a plain network."""
        return self.random.choice([number for number, site in enumerate(self.sites) if SITES[site]])

    def _client(self):
        return MemoryClient(self.world.hosts[self._any_host()])

    # --- events ---------------------------------------------------------------------------------------------
    def join(self, _):
        if len(self.sites) < HOSTS_MAX:
            site = self.random.choice([*SITES])
            self.steps[-1] += f" at {site}"
            withheld = {app.name for app in self.apps if app.backend and app.published is not None}
            for other, theirs in zip(self.sites, self.withheld, strict=True):
                if other == site and SITES[site]:
                    withheld &= theirs
            self.sites.append(site)
            self.withheld.append(withheld)
            in_daemon(self._join, f"{site}.{len(self.sites)}", SITES[site])

    async def _join(self, address, lan):
        self.world.join(address, lan)
        self._start(len(self.sites) - 1)

    def restart(self, _):
        in_daemon(self._restart, self._any_host())

    async def _restart(self, number):
        before = self.engines[number]
        self.world.restart(self.world.hosts[number])
        self._start(number)
        for app in self.apps:
            if app.network and app.docker and app.docker.engine is before:
                app.docker.engine = self.engines[number]

    def up(self, app):
        if app.docker:
            running = {each.docker.subnet for each in self.apps if each.network and each.docker}
            subnet = self.random.choice([each for each in SUBNETS if each not in running])
            number = self._private_host()
            self.steps[-1] += f" on host{number + 1} in {subnet}"
            app.network = in_daemon(app.docker.up, self.engines[number], subnet)
            assert isinstance(app.network, bytes), f"its containers do not start: {app.network}"
            in_daemon(app.docker.engine.stop, app.docker.id, app.docker.id, False)  # ``_run`` has the labels
        else:
            client = self._client()
            path = self.folder / placement.FILE
            path.write_text('default = "host1"')
            planned = compose.plan(client, self._project(app), placement.read(path, "host1"))
            compose.ensure(client, planned["default"])
            app.network = bytes.fromhex(client.get("networks", planned["default"].name)["id"])
        # Beside a public host, a new network is encrypted unasked.
        app.is_encrypted |= is_encrypted(self.world.hosts[0].networks[app.network])
        for name in ("web", "intern", *DATABASES):
            in_daemon(self._run, app, name)

    def _project(self, app):
        services = {"web": {"networks": {"default": None}}}
        return Project(
            app.name, self.folder, services, {"default": {"name": app.name}}, {}, frozenset(services)
        )

    async def _run(self, app, name):
        number = self._private_host()
        request = ask(app.network.hex(), next(self._cookies), name=name, labels={"app": name})
        app.containers[name] = number, (await attach(self.world.hosts[number], request)).id

    async def _stop(self, app, name):
        number, id_ = app.containers.pop(name)
        await detach(self.world.hosts[number].features.endpoints.ctx, id_)

    def recreate(self, app):
        name = self.random.choice([*app.containers])
        in_daemon(self._stop, app, name)
        in_daemon(self._run, app, name)

    def down(self, app):
        for name in [*app.containers]:
            in_daemon(self._stop, app, name)
        if app.docker:
            in_daemon(app.docker.down)
        else:
            teardown.remove_from_cluster(self._client(), "host1", self._project(app))
        app.network = b""

    # --- commands -------------------------------------------------------------------------------------------
    def _edit_service(self, app):
        if not app.backend or self.random.random() < 0.5:
            app.backend = self.random.choice(DATABASES)
        app.published = self.random.choice([None, "", "", "", "@*", f"@host{self._any_host() + 1}"])
        app.closed |= {app.backend} if app.is_isolated else set()
        self.steps[-1] += f" {app.service()}"

    def set_service(self, app):
        exists = bool(app.backend)
        self._edit_service(app)
        if exists:
            self._client().patch("services", f"{app.network.hex()}/db", body=app.service())
        else:
            self._client().post(
                "services", body={"network": app.network.hex(), "name": "db", **app.service()}
            )

    def remove_service(self, app):
        if app.backend:
            self._client().delete("services", f"{app.network.hex()}/db")
            app.backend = ""

    def apply(self, app):
        """Apply a file that has only the service."""
        self._edit_service(app)
        client, service = self._client(), app.service()
        text = (
            f'version = 1\n[network."{client.get("networks", app.network.hex())["name"]}".service.db]\n'
            f'ports = ["5432"]\nselect = "app={app.backend}"\npublish = {json.dumps(service["published"])}\n'
        )
        client.post(
            "apply",
            body={
                "content": base64.b64encode(text.encode()).decode(),
                "path": f"/{app.name}",
                "extra": "keep",
            },
        )

    def isolate(self, app):
        network = app.network.hex()
        self._client().post("policy", "rules", body={"network": network, "from": "web", "to": "db"})
        self._client().post("policy", "isolations", body={"network": network, "select": "db"})
        app.is_isolated = True
        app.closed |= {app.backend} - {""}

    def lift(self, app):
        client = self._client()
        for entry in client.get("policy", network=app.network.hex()):
            client.delete("policy", "entries", entry["id"])
        app.is_isolated = False
        app.closed.clear()

    def encrypt(self, app):
        self._client().patch("networks", app.network.hex(), body={"encrypted": True})
        app.is_encrypted = True

    # --- the model ------------------------------------------------------------------------------------------
    def check(self):
        for host, withheld in zip(self.world.hosts, self.withheld, strict=True):
            expected = {
                f"{app.port}/tcp"
                for app in self.apps
                if app.backend
                and (
                    app.published in ("@*", f"@{host.name}")
                    or (app.published == "" and app.name not in withheld)
                )
            }
            found = in_daemon(open_host_ports, host)
            assert found == expected, f"the ports of {host.name} are {found}, not {expected}"
            for app in (each for each in self.apps if each.network and each.is_encrypted):
                assert is_encrypted(host.networks[app.network]), f"{app.name} is in clear text"
        for app in (each for each in self.apps if each.network):
            for caller, database in itertools.product(("web", "intern"), DATABASES):
                client = MemoryClient(self.world.hosts[app.containers[database][0]])
                ends = {"from": caller, "to": database, "port": "5432", "network": app.network.hex()}
                expected = database not in app.closed or (caller, database) == ("web", app.backend)
                is_allowed = client.get("policy", "test", **ends)["allowed"]
                assert is_allowed == expected, (
                    f"the verdict from {caller} to {database} of {app.name} is wrong"
                )
