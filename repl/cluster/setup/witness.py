"""The status of a witness, which runs a voter and no daemon."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path

from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus
from repl.cluster.setup import description, files
from repl.cluster.setup.description import Cluster, Machine
from repl.config.constants import CONTROL_DEFAULT
from repl.messages.steps import Advice, Step, Steps
from repl.system.machine import has_host
from repl.system.tls.files import TlsFiles

_LOG = "journalctl --unit repl-voter"


@dataclass(frozen=True, slots=True)
class Witness:
    """A witness that is installed under `root`."""

    root: Path
    machine: Machine
    #: As its bundle describes it.
    cluster: Cluster

    @property
    def nodes(self) -> tuple[str, ...]:
        return tuple(each.name for each in self.cluster.nodes)

    def find_problem(self) -> ProblemStatus | None:
        """Ask the voter. Return what keeps it from voting, or soon will. Raises ReplError."""
        # On a clone, the voter at that address would be the original's.
        if not has_host(self.machine.address):
            return problem_status(
                "VOTER_DOWN",
                f"this machine lacks {self.machine.address}, the address of the witness",
                Advice(
                    "give it that address",
                    Step(
                        f"if it is a clone of {self.machine.name}",
                        "replctl cluster join --cloned BUNDLE",
                    ),
                ),
            )
        names = files.tls_names(str(self.root / files.VOTER_TLS), self.machine.name)
        with files.reported(self.root / files.VOTER_TLS):
            return asyncio.run(_find_problem(self.cluster, self.machine, TlsFiles(*names)))


def find_witness(socket_path: str) -> Witness | None:
    """Return the witness that is installed where a node would have this control socket."""
    if not (path := str(Path(socket_path).absolute())).endswith(CONTROL_DEFAULT):
        return None
    root = Path(path.removesuffix(CONTROL_DEFAULT) or "/")
    try:
        cluster, name = description.decode((root / files.DESCRIPTION).read_bytes())
        machine = cluster.machine(name)
        # A witness may also be a node of another pair.
        if machine in cluster.nodes or (root / files.CONFIGURATION).exists():
            return None
    except (OSError, ValueError):
        return None
    return Witness(root, machine, cluster)


async def _find_problem(cluster: Cluster, machine: Machine, tls: TlsFiles) -> ProblemStatus | None:
    """Return what keeps a witness from voting, or soon will; None if nothing does.

    Rely only on this machine's voter, because a firewall may keep a witness from the others.
    """
    from repl.cluster.etcd import voter_state
    from repl.cluster.etcd.causes import EtcdError
    from repl.cluster.setup.membership import ANSWER_TIMEOUT_S, connected, moved_listing

    url = machine.client_url
    async with connected([machine], tls) as client:
        try:
            state = await voter_state.read_state(client, url)
        except voter_state.NoLeaderError as error:
            fix: Steps = f"start another voter, or find what cuts this one off:  {_LOG}"
            return problem_status("VOTER_DOWN", f"its voter cannot vote: {error}", fix)
        except EtcdError as error:
            listing = await moved_listing(cluster, tls)
            if listing and listing.is_current and listing.member_at(machine) is None:
                names = ", ".join(sorted(each.name for each in listing.voters))
                why = f"its vote has moved, and the voters are {names}"
                fix = "the cluster no longer needs this witness:  systemctl disable repl-voter"
                return problem_status("VOTER_DOWN", why, fix)
            fix = error.remedy or Advice(
                Step(command="systemctl start repl-voter"), Step("if it runs", _LOG)
            )
            return problem_status("VOTER_DOWN", f"its voter cannot vote: {error}", fix)
        try:
            # A voter answers a linearizable read only once it has every committed entry.
            await client.post(url, "/v3/kv/range", {"key": "AA=="}, ANSWER_TIMEOUT_S)
        except EtcdError as error:
            fix = f"check the disk under /{files.VOTER_DATA}, and the link to the nodes:  {_LOG}"
            why = f"its voter does not keep up with the others: {error}"
            return problem_status("VOTER_BEHIND", why, fix)
        quota_bytes = await voter_state.read_quota_bytes(client, url)
    quota_bytes = quota_bytes or voter_state.QUOTA_DEFAULT_BYTES
    return state.alarm(client) or state.filling(client, url, quota_bytes)
