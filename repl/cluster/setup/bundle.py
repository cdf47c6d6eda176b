"""A bundle: everything that one machine needs, as a compressed tar archive.

Its paths are those of an installation, so `tar` alone can install a witness. `unpack` trusts
nothing. It extracts no entry, and takes only the description and the certificates. `join` derives
the other files from the description again.
"""

from __future__ import annotations

import gzip
import io
import tarfile
import time
import zlib
from dataclasses import dataclass

from repl.cluster.setup import configuration, description, files, voter
from repl.cluster.setup.description import Cluster, Machine
from repl.system.tls.ca import check_issued

#: Compressed or not. A real bundle has about 20 KiB.
BYTES_MAX = 1 << 20


@dataclass(frozen=True, slots=True)
class Bundle:
    cluster: Cluster
    machine: Machine
    #: PEM files by their installed paths.
    credentials: dict[str, bytes]
    #: For an installation by `tar`: the content of the voter's permit.
    permit: str = ""

    @property
    def is_for_node(self) -> bool:
        return self.machine.is_node


def subjects(cluster: Cluster, machine: Machine) -> dict[str, str]:
    """Return the folder of each certificate that a machine needs, and the name that it carries."""
    found = {files.NODE_TLS: machine.name} if machine.is_node else {}
    return found | ({files.VOTER_TLS: machine.address} if cluster.has_voters else {})


def _texts(bundle: Bundle) -> dict[str, str]:
    """Return the derived files, as they are for a blank machine."""
    cluster, machine = bundle.cluster, bundle.machine
    texts = {}
    if bundle.is_for_node:
        table = configuration.merged(configuration.initial(), cluster, machine)
        texts[files.CONFIGURATION] = configuration.main_file(table).decode()
    if peer := cluster.peer_of(machine):
        for volume in cluster.volumes:
            texts[configuration.fragment_name(volume)] = configuration.fragment_text(volume, peer)
    if machine.is_voter:
        texts[files.VOTER_SCRIPT] = voter.start_script(cluster, machine)
        texts[files.VOTER_PERMIT] = bundle.permit
        texts[f"{files.UNITS}/{files.VOTER_UNIT}"] = files.shipped_unit(files.VOTER_UNIT)
    return texts


def pack(bundle: Bundle) -> bytes:
    """Return the archive. It lists no directory, so `tar` changes the mode of none."""
    entries = {files.DESCRIPTION: description.encode(bundle.cluster, bundle.machine.name)}
    entries |= bundle.credentials | {name: text.encode() for name, text in _texts(bundle).items()}
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, data in entries.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), files.mode_of(name)
            entry.mtime = int(time.time())
            archive.addfile(entry, io.BytesIO(data))
    return packed.getvalue()


def unpack(packed: bytes) -> Bundle:
    """Return the bundle in an archive. Raises ValueError with the reason."""
    entries = _entries(packed)
    if files.DESCRIPTION not in entries:
        raise ValueError(f"it has no {files.DESCRIPTION}")
    try:
        cluster, name = description.decode(entries.pop(files.DESCRIPTION))
        machine = cluster.machine(name)
    except ValueError as failure:
        raise ValueError(f"{files.DESCRIPTION}: {failure}") from None
    credentials = {}
    for folder, subject in subjects(cluster, machine).items():
        paths = files.tls_names(folder, name)
        for path in paths:
            if path not in entries:
                raise ValueError(f"it has no {path}")
            credentials[path] = entries.pop(path)
        certificate, key, authority = (credentials[path] for path in paths)
        try:
            check_issued(certificate, key, authority, subject)
        except ValueError as failure:
            raise ValueError(f"{paths[0]}: {failure}") from None
    bundle = Bundle(cluster, machine, credentials)
    if foreign := entries.keys() - _texts(bundle).keys():
        raise ValueError(f"it holds {min(foreign)[:200]!r}, which belongs in no bundle")
    return bundle


def _entries(packed: bytes) -> dict[str, bytes]:
    entries: dict[str, bytes] = {}
    too_large = ValueError(f"it holds more than {BYTES_MAX} bytes")
    if len(packed) > BYTES_MAX:
        raise too_large
    try:
        # Reading to the end verifies gzip's checksum.
        plain = gzip.GzipFile(fileobj=io.BytesIO(packed)).read(BYTES_MAX + 1)
        if len(plain) > BYTES_MAX:
            raise too_large
        with tarfile.open(fileobj=io.BytesIO(plain), mode="r:") as archive:
            for entry in archive:
                is_plain = entry.isreg() and not entry.issparse() and entry.size >= 0
                if not is_plain or entry.name in entries:
                    raise ValueError(f"{entry.name[:200]!r} is repeated, or no regular file")
                entries[entry.name] = plain[entry.offset_data : entry.offset_data + entry.size]
    except EOFError:
        raise ValueError("it is truncated") from None
    except (OSError, zlib.error, tarfile.TarError, RecursionError, OverflowError, MemoryError):
        raise ValueError("it is damaged, or no tar archive compressed with gzip") from None
    return entries
