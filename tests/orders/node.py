"""A simulated machine: real files, the shipped `Participant` and handlers, and simple replicas."""

import asyncio
import json
import shutil
import types

from repl.api import commands as api
from repl.api.declaration import parse_body
from repl.api.status import is_in_sync
from repl.config import disk_marks
from repl.config.settings import load_config
from repl.messages.errors import NoSuchThing, Refused, TimedOut
from repl.messages.steps import Advice
from repl.node.supervisor import commands, removed_volumes
from repl.node.supervisor.catalogue.host import Host
from repl.node.supervisor.catalogue.inquiry import Inquiry
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.commands.call import Call
from repl.node.supervisor.meters.usage_meter import UsageMeter
from repl.node.supervisor.reload.reloader import Reloader
from repl.node.supervisor.remote.follower_links import FollowerLinks
from repl.node.supervisor.services.lineups import Lineups
from tests.orders.runtime import ORDER, Process, require_alive, step_done

CONFIGURATION = """
node = {{ name = "{name}", state_dir = "{folder}/state", control = "{folder}/repld.sock", \
listen = "127.0.0.1:{port}", insecure = true }}
nbd = {{ socket = "{folder}/nbd.sock" }}
failover = {{ engine = "etcd", endpoints = {voters} }}
cluster = {{ backings = {disks}, replace_after = {replace_s}, keep_deleted = {keep_s} }}
stores = {{ far = {{ url = "{store}" }} }}
"""


async def _ping(_node, _command):
    """No link between two running nodes ever fails here."""
    return {"problem": ""}


async def _is_the_node(_address):
    """No machine is a clone here."""
    return True


class Node:
    """While it runs, it is also the supervisor's `Volumes`, its `RemoteNodes`, and its backend."""

    arbiter = None
    snapshots = types.SimpleNamespace(is_taking=False)

    def __init__(self, world, name, port):
        self.world, self.name, self.folder = world, name, world.folder / name
        self.state_dir, self.disk = str(self.folder / "state"), self.folder / "disk"
        self.site = types.SimpleNamespace(run=self.folder, attachment=lambda: None)
        self.process = self.participant = None
        self.workers = {}
        self.follower_links = FollowerLinks(name, lambda: (), _ping)
        self.lineups = Lineups()
        self.etcd = world.etcd
        #: The faults strike the first.
        self.disks = [self.disk, self.folder / "other"][: 1 + world.has_two_disks]
        for disk in self.disks:
            disk.mkdir(parents=True)
        self.mark_disks()
        voters = [f"http://127.0.0.1:{port}" for port in (1, 2, 3)]  # never dialled
        times = {"voters": voters, "replace_s": world.replace_after_s, "keep_s": world.keep_s}
        places = {"folder": self.folder, "store": world.folder / "never opened"}
        text = CONFIGURATION.format(
            name=name, port=port, disks=list(map(str, self.disks)), **places, **times
        )
        (path := self.folder / "repld.toml").write_text(text)
        self._config = load_config(path)

    # The machine.

    @property
    def is_up(self):
        return self.participant is not None

    def boot(self):
        if self.process is None:
            (self.folder / "state").mkdir(exist_ok=True)
            self.process = Process(self.name, self._blow)
            self.process.start(self._start())

    async def _start(self):
        ORDER.set(None)
        self.usage = UsageMeter(self.name, self.state_dir, list)
        self.reloader = Reloader(self._config, self, types.SimpleNamespace(prepare=None), print)
        inquiry = Inquiry(self.name, self, self)
        host = Host(
            complete=self._completed,
            run=self._run_duty,
            own_problem=lambda: None,
            voters=list,
            etcd_remedy=str,
            answering=dict,
            check_listing=_is_the_node,
        )
        participant = Participant(self.reloader, self, inquiry, host)
        await participant.load()
        self.participant = participant
        participant.open(self.etcd)

    def _blow(self):
        self.world.note(f"{self.name} dies after a step")
        self.world.seen["crash at a step"] += 1
        self.crash()
        asyncio.get_running_loop().call_later(self.world.dice.uniform(1, 15), self.boot)

    def crash(self):
        if self.process is not None:
            self.process.kill()
        for replica in self.workers.values():
            replica.close()
        self.process, self.participant, self.workers = None, None, {}

    @property
    def marked_disks(self):
        return [str(each) for each in self.disks if (each / disk_marks.MARK_NAME).exists()]

    def mark_disks(self):
        for disk in self.disks:
            (disk / disk_marks.MARK_NAME).write_bytes(disk_marks.new_mark(self.name))

    def lose_state(self):
        shutil.rmtree(self.state_dir, ignore_errors=True)

    def lose_disk(self):
        self.mount_disk()
        shutil.rmtree(self.disk)
        self.disk.mkdir()

    def lose_files(self, *, keeps_marks):
        for path in (each for disk in self.disks for each in disk.iterdir()):
            if not (keeps_marks and path.name == disk_marks.MARK_NAME):
                path.unlink()

    @property
    def is_unmounted(self):
        return (self.folder / "away").exists()

    def unmount_disk(self):
        if not (away := self.folder / "away").exists():
            self.disk.rename(away)

    def mount_disk(self):
        if (away := self.folder / "away").exists():
            away.rename(self.disk)

    # `Volumes`.

    def __getitem__(self, name):
        return self.workers[name]

    def emit(self, volume, code, text, **_fields):
        self.world.seen[code] += 1
        self.world.note(f"{self.name}: {code} {volume}: {text}")

    def declare(self, config):
        for each in config.volumes.values():
            self.world.checks.on_start(self, each)
        make = self.world.replica_class
        self.workers |= {name: make(self, each) for name, each in config.volumes.items()}

    async def add(self, config, name, _by, is_new):
        require_alive()
        self.world.checks.on_start(self, config.volumes[name])
        removed_volumes.free_name(self.state_dir, config.volumes[name], is_new)
        self.workers[name] = self.world.replica_class(self, config.volumes[name])
        step_done()

    def reconfigure(self, config, *, only_changed):
        for name, replica in self.workers.items():
            replica.settings = config.volumes[name]

    async def forget(self, name, *, is_renamed=False):
        require_alive()
        self.workers.pop(name).close()
        step_done()

    def attachment_of(self, _name):
        return None

    # The backend.

    def _completed(self, status):
        settings = self.workers[status["name"]].settings
        level = "ok" if is_in_sync(status) else "degraded"
        status = status | {
            "entry_id": f"{settings.entry_id:016x}",
            "is_creating": settings.is_creating,
            "health": {"level": level, "sentence": level},
            "findings": [{"level": level, "cause": "none", **Advice.from_json(status).to_json()}],
        }
        return self.participant.advisor.with_advice(status)

    def _worker(self, name):
        if name not in self.workers:
            raise NoSuchThing(f"there is no volume {name} on {self.name}")
        return self.workers[name]

    async def volume_here(self, name):
        await self._worker(name).ask_volume()
        return self._completed(self._worker(name).last_volume())

    async def run_here(self, command, name="", _caller_fd=None):
        if name:
            self._worker(name)
        if isinstance(command, api.Switch):
            return await self.workers[name].switch()
        if isinstance(command, api.MakeFollower):
            return await self.workers[name].make_follower(command.node)
        if isinstance(command, api.ServicesStop | api.ServicesStart):
            services = self.workers[name].services
            if isinstance(command, api.ServicesStop):
                return await services.stop(closing=False)
            await services.start()
            return {}
        call = Call(name, None, self, self.reloader, True, self.volume_here, self, self.participant)
        return await commands.run(call, command)

    async def _run_duty(self, command, name):
        return await self.run_here(command, name)

    # `RemoteNodes`.

    async def volume(self, node, name, _timeout_s):
        return await self.world.nodes[node].serve(lambda it: it.volume_here(name))

    async def run(self, node, command, volume="", _timeout_s=None, _caller_fd=None):
        given = json.dumps({key: value for key, value in vars(command).items() if key != "by"})
        sent = type(command)(**parse_body(type(command), given.encode()))
        return await self.world.nodes[node].serve(lambda it: it.run_here(sent, volume))

    async def serve(self, work):
        """Run a call in this node's process, as the control socket or the peer port would."""
        require_alive()
        await asyncio.sleep(self.world.dice.uniform(0.002, 0.05))
        if not self.is_up:
            raise Refused(f"Cannot reach {self.name}.", code="NODE_UNREACHABLE")
        task = self.process.start(work(self))
        task.add_done_callback(lambda it: it.cancelled() or it.exception())
        await asyncio.wait([task])
        if task.cancelled():
            raise TimedOut(f"{self.name} has not answered.", code="NODE_SILENT")
        return task.result()
