"""Drives the real ``Hosting`` in virtual time. The loop is a copy of the one in ``HostingThread``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec.structs import replace

from procguard.admin.query import Observer
from procguard.agent.discovery import hosting, hosting_types
from procguard.agent.discovery.hosting_thread import CLOSE_TIMEOUT_S, RECONNECT_S, UNUSED_S
from procguard.env import Address
from procguard.lighthouse.lease import append_lease, read_lease
from procguard.wire.codec import try_decode
from procguard.wire.node_list_messages import NodeListAnswer, Presence
from stress.sim.clock import Alarm
from stress.sim.jobs.hosted.site import Host, Site
from stress.sim.jobs.hosted.storage import SharedStorage
from stress.sim.jobs.stage import Node
from stress.sim.jobs.system import Condition, JobThread, current_task
from stress.sim.network import MemberEnd


class HostingNode(Node, ABC):
    """A launcher that can run a lighthouse."""

    host: Host
    site: Site

    @abstractmethod
    def start_lighthouse(self, after_epoch: int) -> None: ...

    @abstractmethod
    def stop_lighthouse(self) -> None: ...


class HostingLoop:
    """The background threads of one launcher.

    Attributes:
        is_ready: whether the node's workers may use the lighthouse's address.
        reported_directory: the checkpoint directory that the workers have reported.
    """

    def __init__(self, launcher: HostingNode, settings: hosting_types.Settings, directory: str) -> None:
        self._launcher, self._host, self._site = launcher, launcher.host, launcher.site
        self._clock = launcher.host.clock
        self.state = hosting.Hosting(settings, directory, self._clock.now)
        self.is_ready, self.reported_directory = False, ""
        self._connections: dict[Address, tuple[Observer, float]] = {}
        self._inbox: deque[Callable[[float], None]] = deque()
        self._storage = JobThread("lease")
        self._alarm: Alarm | None = None
        self._is_closed = False
        self._wake()

    def check(self) -> None:
        if self.state.error is not None:
            raise self.state.error

    def close(self, presence: Presence, linger_s: float) -> None:
        self._post(partial(self.state.leave, presence))
        current_task().sleep(linger_s if self.state.is_serving else 0.0)
        self._is_closed = True
        self._turn()
        self.hang_up()
        self._launcher.stop_lighthouse()
        released = Condition()
        self._storage.call(self._release)
        self._storage.call(released.notify_all)
        released.wait(CLOSE_TIMEOUT_S)

    def hang_up(self) -> None:
        for observer, _ in self._connections.values():
            observer.transport.close()

    def _post(self, event: Callable[[float], None]) -> None:
        self._inbox.append(event)
        self._wake()

    def _wake(self, delay_s: float = 0.0) -> None:
        self._clock.cancel(self._alarm)
        if not self._is_closed:
            self._alarm = self._clock.after(delay_s, self._launcher.os_process.do, self._turn)

    def _turn(self) -> None:
        state, now = self.state, self._clock.now
        self._handle_events()
        for address, (observer, used_at) in list(self._connections.items()):
            for message in observer.receive(try_decode):
                assert isinstance(message, NodeListAnswer)
                state.receive(address, message, now)
            if now - used_at > UNUSED_S:
                self._connections.pop(address)[0].close()
        if self.reported_directory:
            state.directory_named(self.reported_directory)
        for effect in state.step(now):
            self._perform(effect, now)
        if state.address is not None:
            self._launcher.path.redirect = self._site.route(self._host, state.address)
        self.is_ready = self.is_ready or state.may_train(now)
        self._wake(state.interval_s)

    def _handle_events(self) -> None:
        while self._inbox:
            self._inbox.popleft()(self._clock.now)

    def _perform(self, effect: hosting_types.Effect, now: float) -> None:
        if isinstance(effect, hosting_types.Send):
            known = self._connections.get(effect.address)
            observer = known[0] if known else self._connect(effect.address)
            self._connections[effect.address] = observer, now
            observer.send(effect.message)
        elif isinstance(effect, hosting_types.Log):
            self._launcher.cluster.line(f"{self._launcher.name}: {effect.text}")
        elif self._is_closed:
            return
        elif isinstance(effect, hosting_types.AccessLease):
            self._storage.call(partial(self._access, effect))
        else:
            self._launcher.start_lighthouse(effect.after_epoch)

    def _connect(self, address: Address) -> Observer:
        def on_input() -> None:
            if address == self.state.address:
                self._wake()

        return Observer(MemberEnd(*self._site.route(self._host, address), on_input), RECONNECT_S)

    def _access(self, effect: hosting_types.AccessLease) -> None:
        directory: Any = SharedStorage(self._host.mount)
        record = effect.record and replace(effect.record, address=str(self._host.address))
        try:
            newest = read_lease(directory) if record is None else append_lease(directory, record)
        except OSError as error:
            self._post(partial(self.state.storage_failed, error.strerror or str(error)))
        else:
            self._post(partial(self.state.stored, newest))

    def _release(self) -> None:
        self._handle_events()
        if (effect := self.state.release()) is not None:
            self._access(effect)
