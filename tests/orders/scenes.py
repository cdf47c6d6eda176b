"""Short, directed runs for the mutants that only a few random seeds find.

Any change of the product reshuffles what a seed plays, so a stored seed soon finds nothing. A
scene fixes the requests and the faults, and leaves only the timing to the seed.
"""

import asyncio
import contextlib

from repl.api import cluster_commands as orders
from repl.api.commands import Adopt
from repl.messages.errors import ReplError
from repl.node.supervisor.catalogue.imports import ABANDONED_S
from tests.orders import backups, mutants
from tests.orders.actors import SIZE_BYTES
from tests.orders.bad_day import NAME, SETTLE_S, BadDay, Fate
from tests.orders.images_world import ImagesWorld
from tests.orders.three_world import ThreeWorld
from tests.orders.world import TICK_S, World

#: Longer than any scene.
LONG_S = 1000


class Scene(World):
    """Plays `script` on four nodes with one disk each, under the checks of any other run."""

    #: The attributes of the world that differ for this scene.
    given = ()

    def __init__(self, seed, folder, loop):
        super().__init__(seed, folder, loop)
        self.keep_s = 86400
        self.replace_after_s = 0
        self.forgets = self.has_two_disks = self.creates_degraded = False
        self.drains_busy_nodes = False
        vars(self).update(self.given)

    async def run(self):
        self.boot_nodes(4)
        self.operator = self.operator_class(self)
        self.faults = self.faults_class(self, lambda: None)
        await asyncio.sleep(3)
        script = asyncio.create_task(self.script())
        script.add_done_callback(self.on_task_done)
        while not (script.done() or self.failure):
            self.tick()
            await asyncio.sleep(TICK_S)

    async def script(self):
        raise NotImplementedError

    async def request(self, kind, waits_s=60, **arguments):
        """Make a request on n1. The checks judge its result, so it may be refused."""
        with contextlib.suppress(ReplError):
            await self.operator._order(kind, waits_s=waits_s, on="n1", **arguments)

    async def create(self, nodes="n2,n3", settings="", **options):
        arguments = {"name": NAME, "size_bytes": SIZE_BYTES, "nodes": nodes, "settings": settings}
        await self.request(orders.ClusterCreate, **arguments, **options)

    async def create_and_write(self, **options):
        await self.create(**options)
        await self.until(lambda: self.checks.acknowledged)

    async def create_with_a_mount(self):
        await self.create(settings=f"start+=mount:{self.folder}/mnt", filesystem="ext4")

    async def keep_a_mount_busy(self):
        """Return the node on which it is."""
        await self.create_with_a_mount()
        await asyncio.sleep(SETTLE_S)
        (primary,) = (each for each in self.replicas() if each.is_primary)
        primary.services.is_busy = True
        return primary.node.name

    async def until(self, is_true):
        async with asyncio.timeout(LONG_S):
            while not is_true():
                await asyncio.sleep(0.1)

    def crash(self, name, down_s=LONG_S):
        self.faults._crash(self.nodes[name], down_s=[down_s])


class PurgeOfAFormerReplica(Scene):
    async def script(self):
        await self.create_and_write()
        await self.request(orders.ClusterMove, name=NAME, leaving="n3")
        (volume,) = (await self.operator.listing())["volumes"]
        await self.request(orders.ClusterDelete, name=NAME, id=volume["id"], purge=True)


class NodeDiesAmidACreation(Scene):
    async def script(self):
        creation = asyncio.create_task(self.create_with_a_mount())
        await self.until(lambda: any(each.is_primary for each in self.replicas()))
        self.crash(next(each.node.name for each in self.replicas() if not each.is_primary))
        await creation


class AdoptionOnANewcomer(Scene):
    async def script(self):
        await self.create_and_write()
        await self.request(orders.ClusterMove, waits_s=0, name=NAME, leaving="n3", to="n4")
        await self.until(lambda: NAME in self.nodes["n4"].workers)
        self.crash("n2", down_s=SETTLE_S)
        self.crash("n3", down_s=SETTLE_S)
        for command in (Adopt(discard=True), Adopt()):
            with contextlib.suppress(ReplError):
                await self.operator._on_replica("n4", NAME, command)
        await asyncio.sleep(2 * SETTLE_S)


class NameIsReusedBesideAnOldReplica(Scene):
    async def script(self):
        await self.create_and_write()
        self.etcd.cut_off.add("n3")
        await self.request(orders.ClusterDelete, waits_s=0, name=NAME)
        await self.create(waits_s=0)
        await asyncio.sleep(2 * SETTLE_S)
        self.etcd.cut_off.clear()
        await asyncio.sleep(2 * SETTLE_S)


class RetiredReplicaIsTheLastCopy(Scene):
    given = (("keep_s", 0), ("replace_after_s", 5))

    async def script(self):
        await self.create_and_write()
        self.crash("n3", down_s=50)
        await asyncio.sleep(45)
        self.faults._destroy(NAME)
        await asyncio.sleep(40)


class DiskIsLost(Scene):
    given = (("replace_after_s", 5),)

    async def script(self):
        await self.create_and_write()
        self.crash("n3", down_s=1)
        self.nodes["n3"].lose_disk()
        await self._await_rest()


class DeletionWhileANodeIsDown(Scene):
    given = (("forgets", True),)

    async def script(self):
        await self.create_and_write()
        self.crash("n4")
        await self.request(orders.ClusterDelete, name=NAME, purge=True)
        await asyncio.sleep(60)


class EtcdBringsAForgottenVolumeBack(Scene):
    given = (("forgets", True),)

    async def script(self):
        await self.create_and_write()
        backup = self.etcd.backup()
        await self.request(orders.ClusterDelete, name=NAME, purge=True)
        await self.until(
            lambda: not any(each.participant.copy.catalogue.volumes for each in self.nodes.values())
        )
        self.etcd.restore(backup)
        await asyncio.sleep(2 * SETTLE_S)


class EtcdBringsACreationBack(Scene):
    async def script(self):
        maker = self.nodes["n2"]
        self.crash("n3")
        await asyncio.sleep(SETTLE_S)
        await self.create(waits_s=0, allow_degraded=True)
        backup = self.etcd.backup()
        await self.until(lambda: self.checks.acknowledged and maker.workers[NAME].link)
        for name in ("n1", "n2", "n4"):
            self.crash(name, down_s=1 if name == maker.name else 20)
        maker.lose_state()
        maker.lose_files(keeps_marks=True)
        self.on_files_lost()
        self.etcd.restore(backup)
        await asyncio.sleep(3 * SETTLE_S)


class DeletionOfABusyVolume(Scene):
    async def script(self):
        await self.keep_a_mount_busy()
        await self.request(orders.ClusterDelete, name=NAME)


class DrainOfABusyNode(Scene):
    async def script(self):
        node = await self.keep_a_mount_busy()
        await self.request(orders.NodeDrain, waits_s=0, node=node)
        await asyncio.sleep(120)


class CreationOnOneReplica(Scene):
    async def script(self):
        self.crash("n3")
        await asyncio.sleep(SETTLE_S)
        await self.create_and_write(allow_degraded=True, filesystem="ext4")
        await asyncio.sleep(2 * SETTLE_S)


class Purge(Scene):
    given = (("forgets", True),)

    async def script(self):
        await self.create_and_write()
        await self.request(orders.ClusterDelete, name=NAME, purge=True)
        await self._await_rest()


class ShrinkBesideADeadNode(Scene, ThreeWorld):
    async def script(self):
        await self.create_and_write(settings="replicas=3")
        self.crash("n3")
        await asyncio.sleep(SETTLE_S)
        await self.request(orders.ClusterSet, name=NAME, settings="replicas=2")


class EachOfThreeIsDrained(Scene, ThreeWorld):
    async def script(self):
        await self.create_and_write(settings="replicas=3")
        for node in sorted(each.node.name for each in self.replicas()):
            await asyncio.sleep(SETTLE_S)  # the check excuses what was true a moment ago
            await self.request(orders.NodeDrain, node=node)
            await self.request(orders.NodeResume, node=node)


class PairGetsAThird(Scene, ThreeWorld):
    async def script(self):
        await self.create_and_write(settings="replicas=2")
        await self.request(orders.ClusterSet, name=NAME, settings="replicas=3")


class OneOfThreeDisksIsLost(Scene, ThreeWorld):
    given = (("replace_after_s", 5),)

    async def script(self):
        await self.create_and_write(settings="replicas=3")
        await self._await_rest()


class BlankVolumeBesideItsBackups(BadDay):
    async def _day(self):
        await asyncio.sleep(3)
        await self._operator.create_plain(NAME, backups.SETTINGS)
        await asyncio.sleep(SETTLE_S)
        for each in self.replicas():
            self._strike(each.node, Fate.FILES_ERASED)
        await asyncio.sleep(SETTLE_S)
        await self._begin_blank()


class ImportIsKilledBeforeItsFirstWrite(Scene, ImagesWorld):
    async def script(self):
        await self.create(image="/image")
        await asyncio.sleep(ABANDONED_S / 2)
        if not any(each.settings.is_creating for each in self.replicas()):
            self.checks.fail("finished", "a daemon has ended an import that may still be running")
        await self._await_rest()


SCENES = {
    mutants.daemon_ends_the_creation: ImportIsKilledBeforeItsFirstWrite,
    mutants.abandoned_import_stays: ImportIsKilledBeforeItsFirstWrite,
    mutants.purge_takes_any_id: PurgeOfAFormerReplica,
    mutants.undo_trusts_the_flag: NodeDiesAmidACreation,
    mutants.adoption_asks_no_node: AdoptionOnANewcomer,
    mutants.replicas_meet_by_name: NameIsReusedBesideAnOldReplica,
    mutants.proof_is_from_the_retirement: RetiredReplicaIsTheLastCopy,
    mutants.only_a_failed_disk_is_lost: DiskIsLost,
    mutants.horizon_asks_no_node: DeletionWhileANodeIsDown,
    mutants.strays_are_volumes: EtcdBringsAForgottenVolumeBack,
    mutants.maker_is_known_by_name: EtcdBringsACreationBack,
    mutants.tombstone_comes_first: DeletionOfABusyVolume,
    mutants.switch_is_repeated_on_a_timer: DrainOfABusyNode,
    mutants.second_waits_for_its_node: CreationOnOneReplica,
    mutants.one_replica_admits_at_once: CreationOnOneReplica,
    mutants.nothing_is_forgotten: Purge,
    mutants.shrink_keeps_the_dead: ShrinkBesideADeadNode,
    mutants.drain_only_switches: EachOfThreeIsDrained,
    mutants.pair_in_sync_is_success: PairGetsAThird,
    mutants.third_is_never_rebuilt: OneOfThreeDisksIsLost,
    mutants.adoption_continues_the_backups: BlankVolumeBesideItsBackups,
}
