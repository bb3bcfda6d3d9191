"""Carries out a plan: starts and updates this host's services in the order of depends_on."""

import contextlib
import tempfile
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from meshctl import dockercli
from meshctl.client import Client
from meshctl.compose import balance, locations, override, survey, takeover, waiting
from meshctl.compose.placement import format_names
from meshctl.compose.plan import Plan, plan_load_balancing
from meshctl.compose.project import Compose, inspect
from meshctl.compose.survey import LIVE, Survey
from meshctl.compose.waiting import ELSEWHERE, Waiter
from meshctl.errors import CommandError, Failed
from meshctl.listing import Record
from meshctl.report import note, warn

NOT_READY = (
    "see meshctl status and docker compose logs before you update another host\n"
    'under [balance] in the placement, SERVICE = "PORT" chooses the port to check, and SERVICE = false is '
    "for a service that does not listen"
)


@dataclass
class Rollout:
    """One run of `up`. It can be repeated after a failure at any step."""

    client: Client
    original: Compose  # the user's files alone
    plan: Plan
    timeout: float
    drain: bool
    recreate: Collection[str]
    balanced: dict[str, str] = field(default_factory=dict)  # the label meshd.service, by service

    @property
    def compose(self) -> Compose:
        """The command for this host's part."""
        command = self.original.with_file(override.host_override_path(self.plan.project.name))
        # To Compose, a replica that has yet to be drained is an orphan.
        return command._replace(variables=("COMPOSE_REMOVE_ORPHANS=0",)) if self.plan.leaving() else command

    def run(self, options: Record) -> None:
        """Start this host's part. ``options`` are those that later commands remember. Raises Failed."""
        plan = self.plan
        labels = plan_load_balancing(self.client, plan)
        for name, config in plan.project.services.items():
            if label := labels[name].label if name in labels else config.get("labels", {}).get(balance.LABEL):
                self.balanced[name] = label
        part = override.part(plan, labels)
        with self._with_temporary_override(part) as draft:
            draft.config()  # any error shows before a container is stopped
        locations.record_plan(self.client, plan)
        stopped = takeover.set_up_networks(self.client, self.original, plan, self.timeout)
        override.write_override_files(self.original, options, plan.project.name, part)
        # Replicas serve until their successors do. Other containers go first, to free their addresses.
        replicas = [each for each in plan.leaving() if not stopped and plan.wants_balancing(each["service"])]
        _remove_containers([each for each in plan.leaving() if each not in replicas])
        if kept := sorted(stopped.intersection(plan.local())):
            # Unlike a removal, this passes anonymous volumes on to the new containers.
            self.compose.run("up", "--no-start", "--force-recreate", *kept)
        try:
            self._start_in_order()
        except BaseException:
            with contextlib.suppress(CommandError):
                locations.record_started(self.client, plan)
            raise
        with waiting.drain_during_replacement(
            self.client, plan, replicas if self.drain else [], self.timeout
        ):
            _remove_containers(replicas)
        for service, backend in waiting.service_backend_pairs(
            self.client, plan.me, self._survey_hosts().containers(plan.me)
        ):
            if backend["state"] == "draining":
                name = f"{service['network']}/{service['name']}"
                warn(f"{backend['endpoint']} is drained; to use it again: meshctl service undrain {name}")
        # A port cannot be published on all hosts while the project's old container has it on one of them.
        if not takeover.unmigrated_hosts(self.client, plan):
            self._wait_until_balanced(plan.starting(), healthy=False)

    def _survey_hosts(self, hosts: Collection[str] = ()) -> Survey:
        return survey.query_hosts(self.client, self.plan.project.name, hosts={self.plan.me, *hosts})

    @contextlib.contextmanager
    def _with_temporary_override(self, part: str) -> Iterator[Compose]:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "part.yaml").write_text(part, encoding="utf-8")
            yield self.original.with_file(Path(folder, "part.yaml"))

    def build_and_pull_images(self, *, build: bool) -> bool:
        """Build and pull images while the old containers still serve. Return whether any may have changed."""
        changed = False
        project = self.plan.project
        with self._with_temporary_override(override.part(self.plan, {})) as draft:
            # Builds come first, because another service may use their image.
            for name in sorted(self.plan.starting(), key=lambda name: "build" not in project.services[name]):
                config = project.services[name]
                policy = config.get("pull_policy")
                is_missing = not inspect("image", project.image(name))
                must_build = "build" in config and (build or policy == "build")
                if "image" in config and not must_build and (is_missing or policy == "always"):
                    draft.run("pull", *(["--ignore-pull-failures"] if "build" in config else []), name)
                    changed = True
                    is_missing = not inspect("image", project.image(name))
                if must_build or (is_missing and "build" in config):
                    draft.run("build", name)
                    changed = True
                elif is_missing:
                    what = f"this host lacks the image {project.image(name)} of {name}; nothing was changed"
                    raise Failed(what, "pull, load or build it here")
        return changed

    def _start_in_order(self) -> None:
        plan = self.plan
        pending = self.plan.starting()
        updated = set[str]()
        hosts = {
            host
            for name in pending
            for other in self._awaited_dependencies(name)
            for host in plan.placement.hosts(other)
        }
        waiter = Waiter(self.timeout, ELSEWHERE)
        while pending:
            now = self._survey_hosts(hosts)
            is_over = waiter.is_over()
            reasons = {
                name: [*self._wait_reasons(now, name, skip_optional=is_over)]
                for name in pending
                if self._awaited_dependencies(name).keys().isdisjoint(pending)
            }
            if ready := [name for name in reasons if not reasons[name]]:
                updated |= self._start_services(ready, now, updated)
                pending = [name for name in pending if name not in ready]
                waiter = Waiter(self.timeout, ELSEWHERE)
            elif is_over or not waiter.is_over():  # optional dependencies get one more round
                waiter.pause([reason for each in reasons.values() for reason in each])

    def _awaited_dependencies(self, name: str) -> dict[str, Record]:
        project = self.plan.project
        wanted = project.dependencies(name).items()
        return {other: how for other, how in wanted if other in project.enabled and project.scale(other)}

    def _wait_reasons(self, now: Survey, name: str, *, skip_optional: bool) -> Iterator[str]:
        """Yield what a service still waits for. Raises Failed if a required dependency has failed."""
        for other, how in self._awaited_dependencies(name).items():
            is_required = how.get("required", True)
            try:
                goal = waiting.unmet_condition_reason(self.client, self.plan, now, other, how["condition"])
            except Failed as error:
                if is_required:
                    raise Failed(f"{error.what}; {name} was not started or updated", error.hint) from None
                continue
            if goal and (is_required or not skip_optional):
                yield f"{name} waits for {goal}"

    def _start_services(self, names: list[str], now: Survey, updated: set[str]) -> set[str]:
        """Start or update services whose dependencies are met. Return those that were restarted."""
        plan = self.plan
        live = [each for name in names for each in now.containers(plan.me, name) if each["state"] in LIVE]
        restarted = {
            each["service"]
            for each in live
            if any(
                how.get("restart") and other in updated
                for other, how in self._awaited_dependencies(each["service"]).items()
            )
        }
        forced = {*names}.intersection(self.recreate)
        replicas = [each for each in live if self.drain and self._has_other_replicas(each["service"])]
        if replicas:
            changing = self.compose.output("up", "--dry-run", "--no-start", *names, errors=True)
            touched = {
                word for line in changing.splitlines() if "Running" not in line for word in line.split()
            }
            replicas = [
                each for each in replicas if each["name"] in touched or each["service"] in restarted | forced
            ]
        with waiting.drain_during_replacement(self.client, plan, replicas, self.timeout):
            if restarted:
                self.compose.run("stop", *sorted(restarted))
            if forced:
                self.compose.run("up", "--no-start", "--force-recreate", *sorted(forced))
            # --no-deps keeps completed jobs from running again. But if Compose 2.26 created a container with
            # it, the next plain `up` would take that container for outdated.
            self.compose.run("up", "--no-start", *names)
            self.compose.run("up", "--detach", "--no-deps", "--no-recreate", *names)
        locations.record_started(self.client, plan)
        self._wait_until_balanced({each["service"] for each in replicas}, healthy=True)
        remaining = {each["id"] for each in self._survey_hosts().containers(plan.me)}
        return restarted | {each["service"] for each in live if each["id"] not in remaining}

    def _has_other_replicas(self, name: str) -> bool:
        before = self.plan.before
        others = self.plan.placement.hosts(name) - {self.plan.me}
        return name in self.balanced and any(
            before.containers(one, name) or one in before.silent() for one in others
        )

    def _expected_service_count(self, name: str) -> int:
        """Count a replica's meshd services: one on each network, unless the label names one."""
        networks = len(self.plan.networks_of(name))
        return min(networks, 1) if "network=" in self.balanced[name] else networks

    def _wait_until_balanced(self, names: Collection[str], *, healthy: bool) -> None:
        """Wait until this host's replicas get connections.

        The members of a new cluster may become healthy only once all hosts have started theirs. So a
        container whose Docker health check is pending is awaited only with ``healthy``.
        """
        waiter = Waiter(self.timeout, NOT_READY)
        while names := self.balanced.keys() & names:
            reasons = []
            for each in self._survey_hosts().containers(self.plan.me):
                if each["service"] not in names or (each["health"] == "starting" and not healthy):
                    continue
                if each["state"] == "exited":
                    if each["exit_code"]:
                        what = f"{each['name']} has {survey.describe_container_state(each)}"
                        raise Failed(what, f"docker compose logs {each['service']}")
                    continue
                found = [
                    backend for _, backend in waiting.service_backend_pairs(self.client, self.plan.me, [each])
                ]
                problems = [one["reason"] for one in found if one["state"] not in ("ready", "draining")]
                if problems or len(found) < self._expected_service_count(each["service"]):
                    why = problems[0] if problems else "it is not load-balanced yet"
                    label = self.balanced[each["service"]]
                    reasons.append(f"waiting for {each['name']} to serve {label!r} ({why})")
            if not reasons:
                return
            waiter.pause(reasons)


def _remove_containers(containers: list[Record]) -> None:
    """Stop and remove containers, but not their volumes."""
    if ids := [each["id"] for each in containers]:
        note(
            f"removing {format_names(each['name'] for each in containers)}, "
            "placed elsewhere; volumes are kept"
        )
        dockercli.run_for_output(None, "stop", *ids)
        dockercli.run_for_output(None, "rm", *ids)
