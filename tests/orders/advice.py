"""An operator who does only what the product advises: it types the commands of the steps."""

import asyncio
import re

from repl.api import cluster_commands as orders
from repl.api.commands import Adopt, Promote
from repl.backup.history import choosing
from repl.backup.store.manifest import ID_PATTERN
from repl.messages.errors import ReplError
from tests.orders.actors import SIZE_BYTES, Operator
from tests.orders.backups import STORE

WAIT_S = 60
#: What an operator does with the hands.
_BY_HAND = re.compile(r"bring back|mount the disk")
#: The options that take no value.
_FLAGS = (
    "--background",
    "--lose-data",
    "--discard",
    "--if-lost",
    "--purge",
    "--accept-half-copied",
)


def _parsed(words):
    """Return a command's words without its options, and the options."""
    plain = []
    options = {}
    rest = iter(words)
    for word in rest:
        if word.startswith("--"):
            options[word] = True if word in _FLAGS else next(rest)
        else:
            plain.append(word)
    return plain, options


class Follower(Operator):
    """It repairs what can be repaired, and otherwise runs the first command that it is given."""

    #: It was told that nothing shows which of two copies is newer, and has taken the first.
    has_guessed = False
    #: It was told that a backup may be newer than the copy that it has used.
    knows_of_backups = False

    async def take_step(self, advice):
        """Take one step of an advice. Return the refusal that it has met, or None."""
        commands = [each.command.split()[:3] for each in advice if each.command]
        self.knows_of_backups |= "backup may" in str(advice)
        for step in advice:
            if step.words.startswith("wait until"):
                return None
            if not step.command:
                if _BY_HAND.search(step.words) and step.node and self._world.repair(step.node):
                    return None
            elif self._is_willing(step):
                verb = step.command.split()[:3]
                is_choice = "undelete" in verb or "adopt" in verb
                self.has_guessed |= is_choice and commands.count(verb) > 1
                return await self.type(step.command, step.node)
        return None

    def _is_willing(self, step):
        """A damaged image and a salvage under another name are no way back to service."""
        is_usable = "--accept-half-copied" not in step.command and " NAME" not in step.command
        return is_usable and " STORE " not in step.command and "--deleted" not in step.command

    async def type(self, line, node=""):
        """Run a command line. Return its refusal, or None."""
        self._world.note(f"types: {line}")
        node = node if node and self._world.nodes[node].is_up else self._any_node()
        try:
            for command in line.split(" && "):
                await self._run_command(node, *_parsed(command.split()[1:]))
        except ReplError as error:
            self._world.note(f"refused: {error.what} {error.why} Next: {error.next_step}")
            return error
        return None

    async def _run_command(self, node, words, options):
        loses_data = "--lose-data" in options
        volume_id = options.get("--id", "")
        match words:
            case ["node", "remove", name]:
                await self._order(orders.NodeRemove, node=name, waits_s=0)
            case ["disk", "mark", name, path]:
                await self._order(orders.DiskMark, node=name, path=path, waits_s=WAIT_S)
            case ["volume", "stop", name]:
                await self._run_here(node, lambda it: it[name].stop("", drop_clients=False))
            case ["volume", "start", name]:
                await self._run_here(node, lambda it: it[name].start())
            case ["volume", "adopt", name]:
                adopt = Adopt(discard="--discard" in options, lose_data=loses_data)
                await self._on_replica(node, name, adopt)
            case ["promote", name, *_confirmed]:
                promote = Promote(peer_dead=options.get("--peer-dead"), lose_data=loses_data)
                await self._on_replica(node, name, promote)
            case ["delete", name]:
                await self._delete_as_typed(name, volume_id, options)
            case ["undelete", name]:
                arguments = {"name": name, "id": volume_id, "lose_data": loses_data}
                arguments["new_name"] = options.get("--as", "")
                reply = await self._order(orders.ClusterUndelete, waits_s=WAIT_S, **arguments)
                self.knows_of_backups |= any("backup may be" in each for each in reply["notes"])
            case ["backup", "restore", store, backup] if store == STORE and "--if-lost" in options:
                await self._restore(node, options["--volume"], backup)
            case ["list" | "status" | "events", *_rest]:
                pass
            case _:
                self._world.checks.fail("advice-ends", f"the operator cannot run {words}")

    async def _run_here(self, node, work):
        await self._world.nodes[node].serve(work)

    async def _delete_as_typed(self, name, volume_id, options):
        arguments = {"id": volume_id, "purge": "--purge" in options}
        arguments["former_on"] = options.get("--former-on", "")
        await self._order(orders.ClusterDelete, name=name, waits_s=WAIT_S, **arguments)

    async def _restore(self, node, name, text):
        """Do what `replctl backup restore --if-lost` does."""
        backups = self._world.backups
        try:
            manifest = choosing.named(backups.store, text, name)
        except ReplError as error:
            if error.code != "LINES_COMPETE":
                raise
            ids = ID_PATTERN.findall(error.why)
            manifest = backups.store.manifest(max(ids, key=lambda it: len(backups.contents[it])))
        arguments = {"name": name, "backup": manifest.id, "on": node, "waits_s": WAIT_S}
        begin = orders.ClusterRestoreBegin
        if not (await self._order(begin, store=STORE, size_bytes=SIZE_BYTES, **arguments))["done"]:
            return
        await asyncio.sleep(self._dice.uniform(0, 8))
        replica = self._world.nodes[node].workers.get(name)
        if replica is not None and replica.can_acknowledge:
            replica.restore(manifest.id, backups.read(manifest))
            await self._order(orders.ClusterRestoreFinish, **arguments)
