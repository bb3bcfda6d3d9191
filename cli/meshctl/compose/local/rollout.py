"""Carries out a plan: starts and updates this host's services in the order of depends_on."""

import contextlib
import tempfile
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from meshctl.client import Client
from meshctl.compose.files import mountdigests, override
from meshctl.compose.local import interrupts, locations, readback, recreation, retiring, takeover, waiting
from meshctl.compose.local.waiting import ELSEWHERE, Waiter
from meshctl.compose.model import balance, data, survey
from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import Plan, UpOptions, plan_load_balancing
from meshctl.compose.model.project import Compose, inspect
from meshctl.compose.model.publishing import named_hosts
from meshctl.compose.model.survey import LIVE, Survey
from meshctl.errors import CommandError, Failed
from meshctl.listing import Record
from meshctl.report import note, warn

NOT_READY = (
    "see meshctl status and docker compose logs before you update another host\n"
    'under [balance] in the placement, SERVICE = "PORT" chooses the port to check, and SERVICE = false is '
    "for a service that does not listen"
)
MISMATCH = (
    "if a file was edited during the deployment, repeat the command; if a program keeps changing a mount, or "
    "each host has its own, name it in the placement's `data` or `per_host`"
)


@dataclass
class Rollout:
    """One run of `up`. It can be repeated after a failure at any step."""

    client: Client
    original: Compose  # the user's files alone
    plan: Plan
    options: UpOptions
    check_files: Callable[[], None] = lambda: None  # raises Failed if Compose must not use the files any more
    balanced: dict[str, str] = field(default_factory=dict)  # the label meshd.service, by service
    _generated: dict[str, str] = field(default_factory=dict)  # those of the labels that `up` has written
    _part: str = ""  # the generated override file
    _restarted: set[str] = field(default_factory=set)  # see ``Comparison.find_restarted``
    _comparison: readback.Comparison = field(init=False)
    _retiring: list[Record] = field(default_factory=list)  # the containers that have yet to be removed

    @property
    def timeout(self) -> float:
        """The limit on each wait."""
        return self.options.timeout

    @property
    def compose(self) -> Compose:
        """The command for this host's part."""
        command = self.original.with_file(override.host_override_path(self.plan.project.name))
        if self.plan.retiring() or self.plan.all_hosts:
            # To Compose, a replica that has yet to be drained is an orphan.
            return command._replace(variables=("COMPOSE_REMOVE_ORPHANS=0", "COMPOSE_IGNORE_ORPHANS=1"))
        return command

    @property
    def _up(self) -> tuple[str, ...]:
        """Compose's subcommand. A pull_policy must not replace the images that all hosts have agreed on."""
        is_provided = self.plan.all_hosts or self.options.pull or self.options.no_build
        return ("up", "--no-build", "--pull=never") if is_provided else ("up",)

    def run(self, remembered: Record) -> None:
        """Start this host's part on its own. Later commands use the ``remembered`` options. Raises Failed."""
        plan = self.plan
        inline = mountdigests.by_service(self.original, plan.project, plan.placement, copied=())
        self.prepare(remembered, readback.Comparison(plan, files=inline))
        # Replicas serve until their successors do. Other containers go first, to free their addresses.
        self.retire([name for name in plan.project.services if not plan.wants_balancing(name)])
        self.start_in_order(plan.starting(), set())
        self.retire(None)
        # A port cannot be published on all hosts while an old container of the project has it on one of them.
        now = self._survey_hosts(plan.before.hosts if plan.removes_orphans else ())
        if hosts := [
            one for one in now.hosts.keys() - {plan.me} if now.running(one) - {*plan.project.services}
        ]:
            note(f"orphans keep their ports until you also run this command on {format_names(hosts)}")
        elif not takeover.unmigrated_hosts(self.client, plan):
            self._wait_until_balanced(plan.starting(), healthy=False)

    def prepare(self, remembered: Record, comparison: readback.Comparison) -> None:
        """Record the data, create the networks and write the generated files. Raises Failed."""
        plan = self.plan
        takeover.check_swarm_released_data(plan)
        labels = plan_load_balancing(self.client, plan)
        self._generated = {name: each.label for name, each in labels.items()}
        for name, config in plan.project.services.items():
            if label := labels[name].label if name in labels else config.get("labels", {}).get(balance.LABEL):
                self.balanced[name] = label
        part = self._part = override.part(plan, labels, self.original)
        with self._with_temporary_override(part) as draft:
            draft.config()  # any error shows before a container is stopped
        self._comparison = comparison
        self._restarted = comparison.find_restarted()
        locations.record_plan(self.client, plan)
        stopped = takeover.set_up_networks(self.client, self.original, plan, self.timeout)
        override.write_override_files(self.original, remembered, plan.project.name, part)
        self._retiring = plan.retiring()
        if stopped:
            self._remove(self._retiring)
        if kept := sorted(stopped.intersection(plan.local())):
            # Unlike a removal, this passes anonymous volumes on to the new containers.
            self.compose.run(*self._up, "--no-start", "--force-recreate", *kept)

    def prepare_to_leave(self, remembered: Record) -> None:
        """Like ``prepare``, for a host that only removes containers, and keeps its former files."""
        plan = self.plan
        locations.record_plan(self.client, plan)
        if override.host_override_path(plan.project.name).exists():
            override.write_part(self.original, remembered, plan.project.name, override.part(plan, {}))
        self._retiring = plan.retiring()

    def reset(self, jobs: Collection[str]) -> None:
        """Create or update the containers of jobs without starting them."""
        self._create(jobs, self._find_forced([each for each in self.containers() if each["service"] in jobs]))

    def verify(self) -> None:
        """Raise Failed unless each of this host's services has containers that match the project."""
        plan = self.plan
        containers = [each for each in self.containers() if each["service"] in plan.starting()]
        missing = {*filter(plan.project.scale, plan.starting())} - {each["service"] for each in containers}
        if missing:
            raise Failed(f"{format_names(missing)} has no container any more", "repeat the command")
        self._require_match(containers)

    def make_room(self, services: Collection[str]) -> None:
        """Remove the old containers that would keep services from starting."""
        self._remove([each for each in self._retiring if retiring.find_conflict(self.plan, each, services)])

    def start_in_order(self, services: list[str], updated: set[str]) -> set[str]:
        """Start or update services. Return those that were restarted, with those ``updated`` before."""
        try:
            return self._start_when_possible(services, {*updated})
        except BaseException:
            with contextlib.suppress(CommandError):
                locations.record_started(self.client, self.plan)
            raise

    def retire(self, services: Collection[str] | None) -> None:
        """Drain and remove the containers that services have left behind. None also covers orphans."""
        plan = self.plan
        chosen = [each for each in self._retiring if services is None or each["service"] in services]
        replicas = [
            each for each in chosen if each in plan.leaving() and plan.wants_balancing(each["service"])
        ]
        with waiting.drain_during_replacement(
            self.client, plan, [] if self.options.no_drain else replicas, self.timeout
        ):
            self._remove(chosen)
        if services is None:
            self._warn_of_drained_replicas()

    def containers(self, service: str | None = None) -> list[Record]:
        """Return this host's present containers. Raises Failed."""
        now = self._survey_hosts()
        if why := now.silent().get(self.plan.me):
            raise Failed(why, "see meshctl status, and repeat the command")
        return now.containers(self.plan.me, service)

    def why_not_balanced(self, container: Record) -> str:
        """Say why a replica gets no connections, or return "" if it does."""
        found = [each for _, each in waiting.service_backend_pairs(self.client, self.plan.me, [container])]
        for backend in found:
            if backend.get("cause") == "service-check":
                return "it does not yet pass the service's health check"
            if backend["state"] not in ("ready", "draining"):
                return str(backend["reason"] or backend["state"])
        is_missing = len(found) < self._expected_service_count(container["service"])
        return "it is not load-balanced yet" if is_missing else ""

    def wait_until_published(self) -> None:
        """Wait until the replicas' ports are open only where their labels say, once all hosts are updated."""
        waiter = Waiter(self.timeout, "meshctl status says why the label is not applied")
        while reasons := [reason for each in self.containers() for reason in self._pending_ports(each)]:
            waiter.pause(reasons)

    def _pending_ports(self, container: Record) -> Iterator[str]:
        plan = self.plan
        name = container["service"]
        # The user has been warned of a replica on an unreachable host. Its label still counts.
        is_held_up = any(name in each["last_services"] for each in plan.before.hosts.values())
        if is_held_up or "publish=" not in self._generated.get(name, ""):
            return
        services = [each for each, _ in waiting.service_backend_pairs(self.client, plan.me, [container])]
        query = {
            "label": self._generated[name],
            "project": plan.project.name,
            "skip": ",".join(plan.before.hosts),
        }
        for word in self.client.get("service-labels", name, **query)["label"].split() if services else ():
            key, _, port = word.partition("=")
            if key == "publish" and not any(port in each["published"] for each in services):
                what = f"service {name} does not publish {port}"
                if not all(each["follows_label"] for each in services):
                    raise Failed(f"{what}, because it was changed by hand", "meshctl status has the remedy")
                yield what

    def _remove(self, containers: list[Record]) -> None:
        retiring.run_stop_hooks(self.original._replace(name=self.plan.project.name), containers)
        retiring.remove(self.client, self.plan, containers)
        self._retiring = [each for each in self._retiring if each not in containers]

    def _warn_of_drained_replicas(self) -> None:
        for service, backend in waiting.service_backend_pairs(self.client, self.plan.me, self.containers()):
            if backend["state"] == "draining":
                name = f"{service['network']}/{service['name']}"
                warn(f"{backend['endpoint']} is drained; to use it again: meshctl service undrain {name}")

    def _survey_hosts(self, hosts: Collection[str] = ()) -> Survey:
        return survey.query_hosts(self.client, self.plan.project.name, hosts={self.plan.me, *hosts})

    @contextlib.contextmanager
    def _with_temporary_override(self, part: str) -> Iterator[Compose]:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "part.yaml").write_text(part, encoding="utf-8")
            yield self.original.with_file(Path(folder, "part.yaml"))

    def _start_when_possible(self, pending: list[str], updated: set[str]) -> set[str]:
        plan = self.plan
        hint = "see meshctl compose logs, or raise --timeout" if plan.all_hosts else ELSEWHERE
        hosts = {
            host
            for name in pending
            for other in self._awaited_dependencies(name)
            for host in plan.placement.hosts(other)
        }
        waiter = Waiter(self.timeout, hint)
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
                waiter = Waiter(self.timeout, hint)
            elif is_over or not waiter.is_over():  # optional dependencies get one more round
                waiter.pause([reason for each in reasons.values() for reason in each])
        return updated

    def _awaited_dependencies(self, name: str) -> dict[str, Record]:
        project = self.plan.project
        wanted = project.dependencies(name).items()
        return {
            other: how
            for other, how in wanted
            if other in project.enabled and project.scale(other)
            if not (self.options.skip_jobs and project.is_awaited_to_complete(other))
        }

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
        before = [each for name in names for each in now.containers(plan.me, name)]
        live = [each for each in before if each["state"] in LIVE]
        restarted = {
            each["service"]
            for each in live
            if any(
                how.get("restart") and other in updated
                for other, how in self._awaited_dependencies(each["service"]).items()
            )
        }
        forced = self._find_forced(before)
        replicas = [each for each in live if not self.options.no_drain and self._has_other_replicas(each)]
        if unsure := {each["service"] for each in replicas} - restarted - forced:
            present = self._comparison.inspect(now.containers(plan.me))
            unchanged = unsure - recreation.find_outdated(plan, self._part, unsure, present)
            replicas = [each for each in replicas if each["service"] not in unchanged]
        with (
            waiting.drain_during_replacement(self.client, plan, replicas, self.timeout),
            interrupts.deferred(),
        ):
            self.check_files()
            self.make_room(names)
            if restarted:
                self.compose.run("stop", *sorted(restarted))
            self._create(names, forced)
            retiring.release_ports(self.client, plan, {*names} - self.balanced.keys())
            self.compose.run(*self._up, "--detach", "--no-deps", "--no-recreate", *names)
        locations.record_started(self.client, plan)
        after = self._survey_hosts().containers(plan.me)
        kept = {each["id"] for each in after} & {each["id"] for each in before}
        self._require_match([each for each in after if each["service"] in names and each["id"] not in kept])
        if not plan.all_hosts:  # there, the schedule decides when to wait
            self._wait_until_balanced({each["service"] for each in replicas}, healthy=True)
        return restarted | {each["service"] for each in live if each["id"] not in kept}

    def _find_forced(self, containers: list[Record]) -> set[str]:
        """Return the services of these containers that must be recreated, even if Compose would not."""
        services = {each["service"] for each in containers}
        reasons = dict.fromkeys(services & self._restarted, readback.RESTARTED)
        reasons.update(self._comparison.differences(containers))
        for name, reason in sorted(reasons.items()):
            note(f"updating {name}: {reason}")
        return services.intersection([*reasons, *self.options.recreate])

    def _create(self, services: Collection[str], forced: set[str]) -> None:
        self._release_stale_volumes()
        # --no-deps keeps completed jobs from running again. But if Compose 2.26 created a container with it,
        # the next plain `up` would take that container for outdated.
        if forced:
            self.compose.run(*self._up, "--no-start", "--force-recreate", *sorted(forced))
        self.compose.run(*self._up, "--no-start", *services)

    def _release_stale_volumes(self) -> None:
        """Stop all users of a volume whose folder was replaced, so that Docker binds the new one."""
        stale = self._comparison.stale_volumes
        stores = (each for each in data.declared_mounts(self.plan.project) if each.source in stale)
        if names := {user for each in stores for user in each.users}.intersection(self.plan.starting()):
            self.compose.run("stop", *sorted(names))
        stale.clear()

    def _require_match(self, containers: list[Record]) -> None:
        if found := [sentence for _, sentence in self._comparison.differences(containers, again=True)]:
            hints = [*(f"also, {each}" for each in found[1:]), MISMATCH]
            raise Failed(f"a container differs from the project: {found[0]}", "\n".join(hints))

    def _has_other_replicas(self, container: Record) -> bool:
        """Return whether another host has a replica of a container's service, or is about to get one."""
        name = container["service"]
        before = self.plan.before
        others = self.plan.placement.hosts(name) - {self.plan.me}
        if name not in self.balanced:
            return False
        if not others:  # a replica that is about to be removed may still serve
            pairs = waiting.service_backend_pairs(self.client, self.plan.me, [container])
            backends = (each for service, _ in pairs for each in service["backends"])
            return any(each["state"] == "ready" and each["host"] != self.plan.me for each in backends)
        if self.plan.all_hosts or any(
            before.containers(one, name) or one in before.silent() for one in others
        ):
            return True
        # A new placement changes the hosts in the label. That alone must not interrupt the last replica.
        labels = inspect("container", container["id"]).get("Config", {}).get("Labels", {})
        return named_hosts(labels.get(balance.LABEL, "")) != named_hosts(self.balanced[name])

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
                if why := self.why_not_balanced(each):
                    label = self.balanced[each["service"]]
                    reasons.append(f"waiting for {each['name']} to serve {label!r} ({why})")
            if not reasons:
                return
            waiter.pause(reasons)
