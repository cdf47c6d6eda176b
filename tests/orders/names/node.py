"""The simulated machine, with the shipped schedules and standbys, and a control socket."""

import asyncio
import json
from functools import partial
from types import SimpleNamespace

from repl.api.declaration import parse_body
from repl.messages.errors import Refused
from repl.node.supervisor.backups.backups import SCHEDULED_MAX, Backups
from repl.node.supervisor.backups.standbys import Standbys
from repl.node.supervisor.catalogue import advising
from repl.node.supervisor.remote.relay import Relay
from repl.node.supervisor.snapshots.taking import Subject
from tests.orders.node import Node


class Snapshots:
    """It stands in for `NodeSnapshots`. There are no filesystems to freeze."""

    is_taking = False

    def __init__(self, node):
        self._node = node

    async def create(self, name, command):
        return await self._node[name].run(command)

    begin_restore = create


class NamedNode(Node):
    def __init__(self, world, name, port, cluster):
        super().__init__(world, name, port)
        self.cluster = cluster
        self.etcd = world.etcds[cluster]
        self.control = self._config.node.control
        self.nbd_socket = self._config.nbd.socket
        self.snapshots = Snapshots(self)
        self._present_config = self._config
        self._turns = None
        self._standbys = None

    async def _start(self):
        self._turns = asyncio.Semaphore(SCHEDULED_MAX)
        await super()._start()
        self._standbys = Standbys(self.control, self.workers, self.emit)
        self._standbys.open()

    # `Volumes`.

    def declare(self, config):
        self._present_config = config
        super().declare(config)

    async def add(self, config, name, by, is_new):
        self._present_config = config
        await super().add(config, name, by, is_new)

    def reconfigure(self, config, *, only_changed):
        self._present_config = config
        super().reconfigure(config, only_changed=only_changed)
        for replica in self.workers.values():
            replica.backups.on_settings()

    async def forget(self, name, *, is_renamed=False):
        await self[name].backups.close()
        if not is_renamed:
            await self[name].backups.memory.forget()
        await super().forget(name)

    def backups_of(self, replica):
        """Return the open `Backups` of a replica that is starting."""
        site = SimpleNamespace(control=self.control, emit=partial(self.emit, replica.name))
        group = SimpleNamespace(accepted_forks=dict)
        run_on_peer = partial(_run_on_peer, replica)
        services = SimpleNamespace(site=site, group=group, run_on_peer=run_on_peer)
        backups = Backups(
            replica.name,
            replica.settings.entry_id,
            lambda: Subject(replica.settings, replica, services),
            lambda: self._present_config,
            self._turns,
        )
        backups.open()
        return backups

    # The backend.

    def _completed(self, status):
        backup = self[status["name"]].backups.status()
        status = self._standbys.with_problem(status) if self._standbys else status
        return super()._completed(status | {"backup": backup, "in_catalogue": True})

    async def volume_here(self, name):
        status = await super().volume_here(name)
        advice = self.participant.advisor.known_advice(name)
        return advising.in_status(status, advice, self.name) if advice else status

    def _relay(self, name):
        nodes = self.participant.locate(name) if name and name not in self.workers else ()
        return Relay(self, name, nodes) if nodes else None

    async def _run_duty(self, command, name):
        if relay := self._relay(name):
            return await relay.run(command, None)
        return await self.run_here(command, name)

    async def volume(self, node, name, timeout_s=None):
        return await super().volume(node, name, timeout_s)

    # The control socket.

    async def on_status(self):
        volumes = [await self.volume_here(name) for name in list(self.workers)]
        status = {"node": self.name, "nbd": {"socket": self.nbd_socket}, "volumes": volumes}
        return status | {"cluster": self.participant.advisor.status()}

    async def on_volume(self, name):
        relay = self._relay(name)
        return await (relay.volume() if relay else self.volume_here(name))

    async def on_command(self, command, name):
        arguments = parse_body(type(command), json.dumps(vars(command)).encode())
        return await self._run_duty(type(command)(**arguments), name)


async def _run_on_peer(replica, command):
    if (peer := replica.link) is None:
        raise Refused(f"{replica} has no peer.", code="NODE_UNREACHABLE")
    return await peer.node.serve(lambda _node: peer.backups.peer_handlers()[type(command)](command))
