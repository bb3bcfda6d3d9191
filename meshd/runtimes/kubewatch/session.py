"""Serves one connection of the daemon (kubernetes/protocol.py), and follows the API meanwhile."""

import contextlib
import math
from collections.abc import AsyncGenerator
from typing import Any
from urllib.parse import quote

import msgspec
import structlog
import trio

from meshd.core.state.pods import pod_endpoint_name
from meshd.runtimes.kubernetes import protocol
from meshd.runtimes.kubewatch import objects
from meshd.runtimes.kubewatch.api import Api, ApiError, PagedListProgress
from meshd.runtimes.kubewatch.evaluator import PolicyEvaluator
from meshd.runtimes.kubewatch.reflector import SUSPECT_S, Reflector, namespace_and_name

log = structlog.get_logger()

NETWORKING = "/apis/networking.k8s.io/v1"
TRACK_S = protocol.ANSWER_S - 2  # leaves time for the answer, so that the daemon can give the reason
RECHECK_S, RECHECK_MAX_S = 0.02, 1.0


class WatcherSession:
    """Everything that the watcher knows. It is dropped with the connection, and the next one lists anew."""

    def __init__(self, api: Api, stream: trio.abc.Stream) -> None:
        self._api = api
        self._stream = stream
        self._news = trio.Event()
        self._answers: list[protocol.TrackReply] = []
        self._outdated_since: float | None = None  # None before the first rules; infinite while current
        self._evaluator = evaluator = PolicyEvaluator()
        self._policies = Reflector(
            api, f"{NETWORKING}/networkpolicies", objects.NetworkPolicy, evaluator.put_policy, self._wake
        )
        self._reflectors: tuple[Reflector[Any], ...] = (
            self._policies,
            Reflector(api, "/api/v1/namespaces", objects.Namespace, evaluator.put_namespace, self._wake),
            Reflector(api, "/api/v1/pods", objects.Pod, evaluator.put_pod, self._wake),
        )

    async def run(self) -> None:
        """Serve the daemon until it disconnects, or sends something that this version does not understand."""
        async with (
            trio.open_nursery() as nursery,
            contextlib.aclosing(self._read_daemon_messages()) as messages,
        ):
            async for message in messages:
                match message:
                    case protocol.Hello(version=protocol.VERSION):
                        for key in message.pods:
                            self._evaluator.track(key)
                        for reflector in self._reflectors:
                            nursery.start_soon(reflector.run)
                        nursery.start_soon(self._send_updates)
                    case protocol.Hello():
                        log.error("kubernetes.wrong_version", daemon=message.version, own=protocol.VERSION)
                        break
                    case protocol.Track():
                        self._evaluator.track(pod_endpoint_name(message.name, message.namespace))
                        nursery.start_soon(self._answer_track_request, message)
                    case protocol.Untrack():
                        self._evaluator.untrack_pod(message.pod)
                self._wake()
            nursery.cancel_scope.cancel()

    async def _read_daemon_messages(self) -> AsyncGenerator[protocol.FromDaemon, None]:
        decoder = msgspec.json.Decoder(protocol.FromDaemon)
        rest = b""
        try:
            while chunk := await self._stream.receive_some():
                *lines, rest = (rest + chunk).split(b"\n")
                for line in lines:
                    yield decoder.decode(line)
        except trio.BrokenResourceError:
            pass
        except msgspec.DecodeError as error:
            log.error("kubernetes.invalid_message", error=str(error))

    def _wake(self) -> None:
        self._news.set()

    async def _send_updates(self) -> None:
        """Send updates, answers and the state of the contact. Changes accumulate while the daemon is busy."""
        told_problem = None
        contact_due = 0.0
        with contextlib.suppress(trio.BrokenResourceError):  # ``run`` notices it too
            while True:
                self._news = trio.Event()
                # A mix of current and outdated collections could open a pod that the API never had open, for
                # example if its new labels arrive without its new policy. So keep the last rules meanwhile.
                problem = self._first_reflector_error()
                current = all(each.watching for each in self._reflectors)
                update = self._evaluator.update() if current else None
                messages: list[protocol.FromWatcher] = [update] if update else []
                if current or problem:  # otherwise a watch is just being resumed
                    messages += (protocol.TrackReply(a.request, a.problem or problem) for a in self._answers)
                    self._answers.clear()
                if current:
                    self._outdated_since = math.inf
                contact = protocol.ApiServerStatus(self._rules_age_s(), problem)
                if contact.problem != told_problem or trio.current_time() >= contact_due:
                    told_problem, contact_due = contact.problem, trio.current_time() + protocol.CONTACT_S
                    messages.append(contact)
                for message in messages:
                    await self._stream.send_all(protocol.encode(message))
                with trio.move_on_at(contact_due):
                    await self._news.wait()

    def _first_reflector_error(self) -> str:
        return next((each.problem for each in self._reflectors if each.problem), "")

    def _rules_age_s(self) -> float | None:
        """Return how long ago the rules that were sent were last known to be current."""
        behind = [each.current_at for each in self._reflectors if each.problem]
        if self._outdated_since is None:
            return None
        if not behind:
            return 0.0
        self._outdated_since = min(self._outdated_since, *behind)
        return trio.current_time() - self._outdated_since

    async def _answer_track_request(self, track: protocol.Track) -> None:
        """Answer once the pod's rules are known. kubelet may hear of a pod before our own watch does."""
        problem = "the API server does not answer"
        pause_s = RECHECK_S
        overdue_at = trio.current_time() + SUSPECT_S
        with trio.move_on_after(TRACK_S):
            while problem := await self._why_pod_rules_unknown(track):
                for reflector in self._reflectors if trio.current_time() > overdue_at else ():
                    reflector.renew()
                await trio.sleep(pause_s)
                pause_s = min(2 * pause_s, RECHECK_MAX_S)
        self._answers.append(protocol.TrackReply(track.request, problem))
        self._wake()

    async def _why_pod_rules_unknown(self, track: protocol.Track) -> str:
        """Return why a new pod's rules are not known yet, or ""."""
        if problem := self._first_reflector_error():
            return problem
        if not self._evaluator.knows(pod_endpoint_name(track.name, track.namespace), track.uid):
            return f"the API server has no pod {track.namespace}/{track.name} with the UID {track.uid}"
        # Each watch has its own delay. So ask whether a policy that was created just before the pod is still
        # on its way, or the pod would start without it.
        path = f"{NETWORKING}/namespaces/{quote(track.namespace, safe='')}/networkpolicies"
        policies = PagedListProgress(objects.Object)
        try:
            await self._api.list(path, policies)
        except ApiError as error:
            await trio.sleep(min(error.retry_after_s, TRACK_S))
            return str(error)
        seen = {key: version for key, version in self._policies.versions.items() if key[0] == track.namespace}
        if seen != {namespace_and_name(each): each.metadata.resource_version for each in policies.objects}:
            return f"the latest NetworkPolicies of namespace {track.namespace} have not arrived yet"
        return ""
