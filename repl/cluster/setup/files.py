"""The paths of an installation, relative to its root, and the writing of files."""

from __future__ import annotations

import contextlib
import fcntl
import shlex
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

from repl.messages.errors import PermissionRefused, Refused, ReplError
from repl.system.files import opened_folder, replace_file

SETTINGS = "etc/repl"
DESCRIPTION = f"{SETTINGS}/cluster.json"
CONFIGURATION = f"{SETTINGS}/repld.toml"
#: Exists while `cluster join --cloned` sets the files of a clone aside.
CONVERSION = f"{SETTINGS}/conversion.json"
FRAGMENTS = f"{SETTINGS}/conf.d"
NODE_TLS = f"{SETTINGS}/tls"
VOTER_TLS = f"{SETTINGS}/voter"
VOTER_SCRIPT = f"{SETTINGS}/voter/start.sh"
VOTER_DATA = "var/lib/repl-voter"
#: etcd's log, which exists from the voter's first start on.
VOTER_LOG = f"{VOTER_DATA}/member/wal"
#: Allows one start without data. It lies among the data, so that it is lost with them. It is
#: empty, or lists the members of the running etcd if they are not those of the description.
VOTER_PERMIT = f"{VOTER_DATA}/member/first-start"
BACKINGS = "srv/repl"
UNITS = "etc/systemd/system"
GENERATOR = "etc/systemd/system-generators/repl-generator"
DAEMON_UNIT, VOTER_UNIT = "repld.service", "repl-voter.service"


def tls_names(folder: str, machine: str) -> tuple[str, str, str]:
    """Return the paths of a machine's certificate, its key and the CA's certificate."""
    return f"{folder}/{machine}.crt", f"{folder}/{machine}.key", f"{folder}/ca.crt"


def shipped_unit(name: str) -> str:
    """Return the text of a file of `deploy/systemd`, which the package carries."""
    return (Path(__file__).parent / "units" / name).read_text()


def mode_of(name: str) -> int:
    if name.endswith((".key", "/client-key.pem", ".tgz")):
        return 0o600
    return 0o755 if name.endswith(GENERATOR) else 0o644


def read_if_present(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def write(path: Path, data: bytes, mode: int | None = None) -> None:
    """Replace a file atomically and durably. Its name decides its mode, unless one is given."""
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, data, mode_of(str(path)) if mode is None else mode)


def write_all(folder: Path, contents: Mapping[str, bytes]) -> None:
    """Replace the files in their order."""
    for name, data in contents.items():
        write(folder / name, data)


def erase_voter_data(root: Path) -> None:
    """Remove the data of a voter that does not run, and its permit."""
    if (folder := (root / VOTER_PERMIT).parent).exists():
        shutil.rmtree(folder)


def locked_machine(root: Path) -> contextlib.AbstractContextManager[None]:
    """Keep other cluster commands out of the installation under `root`."""
    # Machines made of namespaces share the directory "/", but each has its own /etc.
    return locked(Path("/etc") if root == Path("/") else root)


@contextlib.contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Keep other cluster commands out of `folder`."""
    with opened_folder(folder) as descriptor:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Refused(
                f"Another cluster command is working in {folder}.",
                "two at once could mix their files",
                "wait for it, then run this command again",
                code="CLUSTER_BUSY",
            ) from None
        yield


@contextlib.contextmanager
def reported(path: Path) -> Iterator[None]:
    """Turn an OSError into an error for the operator. `path` is for one that names no file."""
    try:
        yield
    except OSError as failure:
        where = str(failure.filename2 or failure.filename or path)
        what, why = f"Cannot use {where}.", failure.strerror or str(failure)
        look = f"ls -ld {shlex.quote(where)}"
        if isinstance(failure, PermissionError):
            raise PermissionRefused(what, why, f"run it as root, or check:  {look}") from failure
        raise ReplError(
            what, why, f"correct that, then run the command again:  {look}", code="CLUSTER_FILE"
        ) from failure
