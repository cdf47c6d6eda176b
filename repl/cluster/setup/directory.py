"""The cluster directory, which the operator keeps: the description, both CAs and the bundles.

    cluster.json    the description
    nodes/          the CA for replication and NBD clients, as `replctl tls` lays it out
    voters/         the CA for etcd. Every certificate of it can write there, so it signs no other
    NAME.tgz        the bundle of each machine

The description is written last. A command that was interrupted can therefore be repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import datetime
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from shlex import quote

from repl.cluster.setup import bundle, description, files, pki, voter
from repl.cluster.setup.description import Cluster, InitialVolume, Machine, new_id
from repl.config.addresses import numeric_host
from repl.messages.errors import Refused, UsageError
from repl.messages.steps import Advice, Step
from repl.system.tls.ca import Authority, authority_days, check_issued, names_of_pem
from repl.system.tls.files import TlsFiles

DESCRIPTION = "cluster.json"
CERTIFICATE_DAYS = 3650
_HOST_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")
#: The directory of the CA behind each installed folder of certificates.
_AUTHORITIES = {files.NODE_TLS: "nodes", files.VOTER_TLS: "voters"}


def bundle_path(folder: Path, machine: Machine) -> Path:
    return folder / f"{machine.name}.tgz"


def create(folder: Path, cluster: Cluster, hosts: Sequence[str] = ()) -> None:
    """Write a new cluster into `folder`, which must be empty or missing.

    `hosts` are the further names and addresses by which NBD clients reach either node.
    """
    _check_hosts(cluster, hosts)
    with files.reported(folder):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with files.locked(folder):
            if present := sorted(os.listdir(folder)):
                holds = "a cluster" if DESCRIPTION in present else repr(present[0])
                raise Refused(
                    f"{folder} already holds {holds}.",
                    "a cluster needs a directory of its own, and its keys are never overwritten",
                    "name a new directory. To renew one machine:  "
                    f"replctl cluster replace NAME --dir {quote(str(folder))}",
                    code="CLUSTER_EXISTS",
                )
            made, now = {}, datetime.datetime.now(datetime.UTC)
            for installed in bundle.subjects(cluster, cluster.machines[0]):
                name = _AUTHORITIES[installed]
                authority = Authority.new(
                    now, authority_days(CERTIFICATE_DAYS), f"repl {name} {cluster.id}"
                )
                made[f"{name}/ca.crt"], made[f"{name}/ca.key"] = authority.pem()
            files.write_all(folder, made)
            everyone = [each.name for each in cluster.machines]
            files.write_all(folder, _issued(folder, cluster, everyone, hosts))


def add(folder: Path, name: str, addresses: Sequence[str], zone: str | None) -> Cluster:
    """Write the bundle of one more node, of the witness as a node, or of a changed node.

    It can be repeated. Without `addresses`, a known machine keeps its own.
    """
    with _opened(folder) as old:
        known = next((each for each in old.machines if each.name == name), None)
        with _arguments():
            if not old.has_voters and (known is None or not addresses):
                raise ValueError(
                    "a third node needs voters, and this cluster has no witness; first run "
                    "`cluster init` for a new directory with all three machines"
                )
            if known is not None and addresses and known.address not in addresses:
                raise ValueError(
                    f"{name} has the address {known.address}; `cluster replace` gives it another. "
                    f"To add one, list both:  {name}={addresses[0]},{known.address}"
                )
            if known is None and not addresses:
                raise ValueError(f"a new node needs its address, as in {name}=ADDRESS")
            for each in old.machines:
                if each != known and (taken := set(addresses) & set(each.all_addresses)):
                    raise ValueError(f"the machine at {min(taken)} is named {each.name}")
            new = known or Machine(name, addresses[-1], new_id(), is_voter=False)
            new = dataclasses.replace(new, is_node=True, zone=new.zone if zone is None else zone)
            new = new.at(addresses or new.all_addresses)
            cluster = old if new == known else old.changed(new)
        hosts = _hosts_of(folder, old)
        with _arguments():
            if name in hosts or (folder / "nodes" / name).is_dir():
                raise ValueError(f"{name} is the name of a --host or of an NBD client")
        # A witness keeps its voter's certificate, so that the voter need not restart.
        kept = bundle.subjects(old, known) if known else {}
        files.write_all(folder, _issued(folder, cluster, [name], hosts, kept=kept))
        return cluster


def replace(folder: Path, name: str, addresses: Sequence[str]) -> tuple[Cluster, bool]:
    """Renew a lost machine. Return the new description, and whether others' files change."""
    with _opened(folder) as old:
        with _arguments():
            lost = old.machine(name)
            new = dataclasses.replace(lost.moved(addresses), voter_id=new_id(), is_founder=False)
            cluster = old.changed(new)
        voters = _current_voters(folder, old)
        others = [each for each in voters if each != lost]
        if old.volumes and old.has_voters and lost in old.pair:
            cluster = dataclasses.replace(cluster, volumes=_still_in_files(folder, old, others))
        members = [*others, new] if lost in voters and set(voters) != set(old.voters) else []
        permits = {name: voter.member_list(members)}
        issued = _issued(folder, cluster, [name], _hosts_of(folder, old), permits=permits)
        if lost in voters:
            from repl.cluster.setup.membership import replace_member

            # Before etcd is changed, make sure that the result can be stored.
            files.write(folder / DESCRIPTION, description.encode(old))
            asyncio.run(replace_member(old, others, lost, new, _voter_tls(folder, others[0])))
        files.write_all(folder, issued)
        has_new_paths = new.addresses != lost.addresses and not cluster.has_voters
        return cluster, new.address != lost.address or has_new_paths


def volumes_in_files(folder: Path, cluster: Cluster, node: Machine) -> list[str] | None:
    """Return the volumes that a node's files define; None if etcd cannot tell."""
    if not cluster.has_voters:
        return None
    from repl.cluster.setup import membership

    tls = _voter_tls(folder, node)
    return asyncio.run(membership.volumes_in_files(cluster.voters, tls, node.name))


def _current_voters(folder: Path, cluster: Cluster) -> tuple[Machine, ...]:
    """Return the voters, as etcd lists them if a vote has moved and any voter answers.

    The description keeps the voters with which etcd began, because the nodes' files name those.
    """
    if not cluster.can_move_votes:
        return cluster.voters
    from repl.cluster.setup.membership import moved_listing

    listing = asyncio.run(moved_listing(cluster, _voter_tls(folder, cluster.machines[0])))
    return listing.voters if listing and listing.token == cluster.token else cluster.voters


def _still_in_files(
    folder: Path, cluster: Cluster, others: list[Machine]
) -> tuple[InitialVolume, ...]:
    """Leave out the volumes that the catalogue has taken over, or the bundle would make twins."""
    from repl.cluster.setup.membership import names_in_catalogue

    names = asyncio.run(names_in_catalogue(others, _voter_tls(folder, others[0])))
    return tuple(each for each in cluster.volumes if each.name not in names)


def rebuild(
    folder: Path, addresses: Mapping[str, Sequence[str]], voters: Collection[str] = ()
) -> Cluster:
    """Write bundles whose voters found an empty etcd cluster.

    `addresses` has those that change, and `voters` the nodes that become voters too. A witness
    whose vote has moved leaves the cluster.
    """
    with _opened(folder) as old:
        with _arguments():
            if not old.has_voters:
                raise ValueError("this cluster has no witness, and so no voters")
            for name in (*addresses, *voters):
                old.machine(name)
        current = _current_voters(folder, old)
        # A move that was interrupted has left one voter more, or one less.
        spare = [each for each in old.machines if each not in current]
        seated = [*(each for each in old.machines if each in current), *spare][: len(old.voters)]
        names = {*voters, *(each.name for each in seated)}
        with _arguments():
            machines = tuple(
                dataclasses.replace(
                    each.moved(addresses.get(each.name, ())),
                    voter_id=new_id(),
                    is_founder=True,
                    is_voter=each.name in names,
                )
                for each in old.machines
                if each.is_node or each.name in names
            )
            cluster = dataclasses.replace(old.changed(token=new_id()), machines=machines)
        issued = _issued(folder, cluster, addresses, _hosts_of(folder, old))
        if len(cluster.voters) > len(old.voters):
            from repl.cluster.setup.membership import require_no_majority

            asyncio.run(require_no_majority(old, current, _voter_tls(folder, old.machines[0])))
        files.write_all(folder, issued)
        return cluster


def _voter_tls(folder: Path, machine: Machine) -> TlsFiles:
    return TlsFiles(*files.tls_names(f"{folder}/voters", machine.name))


def renew(folder: Path, hosts: Sequence[str], days: int) -> tuple[Cluster, str]:
    """Write bundles with new certificates. Return the description, and a warning or ""."""
    with _opened(folder) as old:
        _check_hosts(old, hosts)
        cluster = old.changed()
        everyone = [each.name for each in cluster.machines]
        files.write_all(
            folder, _issued(folder, cluster, everyone, [*_hosts_of(folder, old), *hosts], days)
        )
        now = datetime.datetime.now(datetime.UTC)
        return cluster, pki.shortened(_signer(folder, "nodes", now), now, days)


def rotate(folder: Path, *, finish: bool) -> Cluster:
    """Write bundles that trust new CAs besides the old ones, or with `finish`, no old one."""
    with _opened(folder) as old:
        cluster = old.changed()
        places = [folder / _AUTHORITIES[each] for each in bundle.subjects(old, old.machines[0])]
        renewal = Advice(
            f"replctl cluster renew --dir {quote(str(folder))}",
            Step("and for NBD clients", f"replctl tls renew {quote(str(places[0]))} CLIENT"),
        )
        changes = [
            pki.finish_rotation(place, renewal)
            if finish
            else pki.begin_rotation(place, CERTIFICATE_DAYS)
            for place in places
        ]
        for place, change in zip(places, changes, strict=True):
            files.write_all(place, change)
        files.write_all(folder, _issued(folder, cluster, ()))
        return cluster


def _check_hosts(cluster: Cluster, hosts: Sequence[str]) -> None:
    """Refuse a `--host` that is no address or host name, or that is a machine's name.

    All nodes get these names, so with a machine's name one node could pose as another.
    """
    taken = {each.name for each in cluster.machines}
    with _arguments():
        for host in hosts:
            is_host = numeric_host(host) is not None or _HOST_NAME.fullmatch(host)
            if host in taken or not is_host:
                raise ValueError(
                    f"--host {host!r} must be an IP address or a host name, and no machine's name"
                )


def _hosts_of(folder: Path, cluster: Cluster) -> list[str]:
    """Return the names and addresses that the nodes' certificates have besides their own."""
    own = {word for each in cluster.machines for word in (each.name, each.address)}
    found: list[str] = []
    for node in cluster.nodes:
        # A lost or damaged certificate is being replaced, or `_issued` reports it.
        with contextlib.suppress(FileNotFoundError, ValueError):
            names, _ = names_of_pem((folder / "nodes" / f"{node.name}.crt").read_bytes())
            found += [name for name in names if name not in own]
    return found


def _signer(folder: Path, place: str, now: datetime.datetime) -> Authority:
    try:
        return pki.signer(folder / place, now, f"replctl cluster rotate --dir {quote(str(folder))}")
    except UsageError as failure:
        raise _unusable(folder, f"{place}: {failure.why}") from failure


@contextlib.contextmanager
def _arguments() -> Iterator[None]:
    try:
        yield
    except ValueError as failure:
        raise UsageError(
            "The arguments do not fit this cluster.", str(failure), "replctl cluster --help"
        ) from failure


@contextlib.contextmanager
def _opened(folder: Path) -> Iterator[Cluster]:
    with files.reported(folder):
        if not (folder / DESCRIPTION).exists():
            raise _unusable(folder, f"it has no {DESCRIPTION}")
        with files.locked(folder):
            try:
                cluster, machine = description.decode((folder / DESCRIPTION).read_bytes())
            except ValueError as failure:
                raise _unusable(folder, f"{DESCRIPTION}: {failure}") from failure
            if machine:
                raise _unusable(folder, f"it is the installation of {machine}, without CA keys")
            yield cluster


def _unusable(folder: Path, why: str) -> UsageError:
    return UsageError(
        f"{folder.absolute()} is no usable cluster directory.",
        why,
        "name the directory that `replctl cluster init` wrote, with --dir DIR",
        code="CLUSTER_DIRECTORY",
    )


def _issued(
    folder: Path,
    cluster: Cluster,
    renewed: Collection[str],
    hosts: Sequence[str] = (),
    days: int = CERTIFICATE_DAYS,
    kept: Collection[str] = (),
    permits: Mapping[str, str] | None = None,
) -> dict[str, bytes]:
    """Return the files to write: certificates for the `renewed`, all bundles, the description.

    `kept` has the installed folders whose certificates are not renewed. `permits` has
    `Bundle.permit` by machine.
    """
    made: dict[str, bytes] = {}
    now = datetime.datetime.now(datetime.UTC)
    for machine in cluster.machines:
        credentials: dict[str, bytes] = {}
        for installed, subject in bundle.subjects(cluster, machine).items():
            place = _AUTHORITIES[installed]
            certificate_name, key_name, authority_name = files.tls_names(place, machine.name)
            try:
                authority = (folder / authority_name).read_bytes()
                if machine.name in renewed and installed not in kept:
                    names = [machine.address, *(hosts if installed == files.NODE_TLS else ())]
                    signer = _signer(folder, place, now)
                    certificate, key = signer.certify(subject, now, days, names)
                    made |= {certificate_name: certificate, key_name: key}
                else:
                    certificate = (folder / certificate_name).read_bytes()
                    key = (folder / key_name).read_bytes()
                check_issued(certificate, key, authority, subject)
            except (ValueError, TypeError, FileNotFoundError) as failure:
                raise _unusable(folder, f"{certificate_name}: {failure}") from failure
            paths = files.tls_names(installed, machine.name)
            credentials |= dict(zip(paths, (certificate, key, authority), strict=True))
        permit = (permits or {}).get(machine.name, "")
        packed = bundle.pack(bundle.Bundle(cluster, machine, credentials, permit))
        made[bundle_path(folder, machine).name] = packed
    return made | {DESCRIPTION: description.encode(cluster)}
