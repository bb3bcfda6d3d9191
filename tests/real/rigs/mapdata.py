"""Made-up clusters for the tests of `meshctl map`, in the form of the page's data."""

import time
from typing import Any

MARKUP = "<img src=x onerror=alert(1)>\u202e\U0001f980"
BLUE = "b1" * 16
PROJECTS = ("blog", "chat", "cloud", "git", "mail", "photos", "shop", "tickets", "wiki")
PORTS = {"db": 5432, "cache": 6379, "app": 8000}


def host_id(number: int) -> str:
    return f"{number:08x}" * 4


def not_ready(cause: str) -> dict[str, str]:
    """Return the fields of an endpoint that is not ready."""
    reasons = {"drained": "it was drained", "paused": "its container is paused"}
    return {"readiness_cause": cause, "readiness_reason": reasons.get(cause, "it is not ready")}


def documents(hosts: int, endpoints: int, findings: list[dict[str, str]] | None = None) -> dict[str, Any]:
    """Make what the daemons of a cluster would say: hosts h1 to hN, and endpoints on them in turn, in one network."""
    members = [
        {"id": host_id(n), "name": f"h{n}", "address": f"192.0.2.{n % 250}", "state": "alive", "self": n == 1,
         "degraded": False, "rtt_ms": None if n == 1 else 0.2, "path_mtu": 1500, "version": "1"}
        for n in range(1, hosts + 1)
    ]  # fmt: skip
    found = [
        {"id": f"{n:032x}", "name": f"web{n}", "host_id": host_id(n % hosts + 1), "network_id": BLUE,
         "ips": [f"10.1.{n // 250}.{n % 250}/16"]}
        for n in range(endpoints)
    ]  # fmt: skip
    network = {
        "id": BLUE,
        "name": "blue",
        "driver": "overlay",
        "subnets": ["10.1.0.0/16"],
        "mtu": 1450,
        "endpoints": endpoints,
    }
    kernel = {"in_sync": True, "missing": 0, "stale": 0}
    status = {"host": {"id": host_id(1), "name": "h1"}, "health": [], "kernel": kernel}
    ids = [member["id"] for member in members]
    paths = {"hosts": ids, "rtt_ms": [[None if a == b else 0.2 for a in ids] for b in ids], "flaws": []}
    return {
        "now": {"time": 0, "status": status, "members": members},
        "records": {"networks": [network], "endpoints": found},
        "checks": {"doctor": findings or [], "paths": paths},
    }


def party(name: str) -> dict[str, Any]:
    """Make one end of a flow from PROJECT/SERVICE or KIND:NAME."""
    kind, _, name = name.rpartition(":")
    project = "" if kind else name.partition("/")[0]
    return {"kind": kind or "compose", "name": name, "project": project, "network": "blue", "hosts": []}


class Scene:
    """Three hosts, to which a test adds containers and flows. ``parts`` is the page's data."""

    def __init__(self) -> None:
        self.parts = documents(3, 0)
        self.now = self.parts["now"]["time"] = time.time()
        self.endpoints = self.parts["records"]["endpoints"]
        self.flows: list[dict[str, Any]] = []
        self.stopped: list[dict[str, Any]] = []
        self.status = self.parts["now"]["status"]
        self.status |= {"crashed": [], "services_down": []}
        self._attached = 0
        self.parts["stopped"] = {"containers": self.stopped, "warnings": []}
        self.parts["traffic"] = {
            "time": self.now,
            "flows": self.flows,
            "cut": False,
            "warnings": [],
            "look_back_s": {"tcp": 10, "datagrams": 30, "denied": 180},
        }

    def attach(self, name: str, **fields: Any) -> dict[str, Any]:
        n = self._attached = self._attached + 1
        endpoint = {"id": f"{n:04x}" * 8, "name": name, "host_id": host_id(n % 3 + 1), "network_id": BLUE}
        self.endpoints.append(endpoint | {"ips": [f"10.1.{n // 250}.{n % 250}/16"]} | fields)
        return self.endpoints[-1]

    def run(self, project: str, **replicas: int) -> None:
        for service, count in replicas.items():
            labels = {"com.docker.compose.project": project, "com.docker.compose.service": service}
            for number in range(1, count + 1):
                self.attach(f"{project}-{service}-{number}", labels=labels)

    def call(self, caller: str, callee: str, state: str = "ok") -> None:
        port = PORTS.get(callee.rpartition("/")[2], 80)
        self.flows.append(
            {"network": "blue", "from": party(caller), "to": party(callee), "port": f"{port}/tcp", "via": "",
             "state": state, "open": 3 * (state == "ok"), "closed": 0, "unanswered": int(state == "unanswered"),
             "denied_packets": 4 * (state == "denied"), "trace": f"meshctl trace {caller} {callee} --port {port}",
             "remedy": "meshctl policy allow blue" * (state == "denied")}
        )  # fmt: skip

    def stop(self, project: str, service: str, ago_s: float = 0, *, finished: bool = False) -> None:
        """Stop a service's first container. Its flows end."""
        name, end = f"{project}-{service}-1", party(f"{project}/{service}")
        self.endpoints[:] = [each for each in self.endpoints if each["name"] != name]
        self.flows[:] = [each for each in self.flows if end not in (each["from"], each["to"])]
        self.stopped.append(
            {"name": name, "aliases": [service], "project": project, "service": service, "host": "h2", "ips": [],
             "network": "blue", "stopped_at": self.now - ago_s, "exit_code": 0 if finished else 137, "finished": finished}
        )  # fmt: skip

    def crash(self, project: str, service: str) -> None:
        """Stop a service's first container, and have `status` report it."""
        self.stop(project, service)
        self.status["crashed"].append(
            {"name": f"{project}-{service}-1", "host": "h2", "reason": "exit code 137", "exited": True, "restarting": False,
             "service": f"{project}/{service}"}
        )  # fmt: skip


def applications(count: int) -> Scene:
    """Make applications of about eight containers each, with a shared reverse proxy and Prometheus."""
    scene = Scene()
    scene.run("infra", proxy=2, prometheus=1)
    for n in range(40):
        scene.call(f"outside:203.0.113.{n}", "infra/proxy")
    for n in range(count):
        project = f"{PROJECTS[n % 9]}{n // 9 or ''}"
        replicas = {"app": 3, "db": 1, "cache": 1} | ({"web": 2, "worker": 2} if n % 3 else {})
        scene.run(project, **replicas)
        scene.call("infra/proxy", f"{project}/{'web' if n % 3 else 'app'}")
        for caller, callee in (("web", "app"), ("app", "db"), ("app", "cache"), ("worker", "db")):
            if caller in replicas:
                scene.call(f"{project}/{caller}", f"{project}/{callee}")
        for service in replicas:
            scene.call("infra/prometheus", f"{project}/{service}")
    return scene
