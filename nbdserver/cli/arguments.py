"""The command line of `python -m nbdserver`: its options, and their parsing into `Settings`.

Parsing opens no files or sockets. On a usage error it prints advice and exits with status 2.
"""

from __future__ import annotations

import argparse
import difflib
import ipaddress
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NoReturn

from nbdserver import limits
from nbdserver.admission import TlsMode
from nbdserver.export import WRITERS, Writers
from nbdserver.limits import LimitInvalid, Limits
from nbdserver.protocol import NBD_DEFAULT_PORT, PAYLOAD_BYTES_MAX, STRING_BYTES_MAX
from nbdserver.tls import TlsServerFiles

EXIT_USAGE: Final = 2

#: Maps the option names of other NBD servers to this server's equivalents.
_OTHER_SERVERS_OPTIONS: Final = {
    "-r": "--read-only",
    "--readonly": "--read-only",
    "-p": "--listen",
    "--port": "--listen",
    "-b": "--listen",
    "--bind": "--listen",
    "-i": "--listen",
    "--ipaddr": "--listen",
    "-k": "--socket",
    "-U": "--socket",
    "--unix": "--socket",
    "-x": "--name",
    "--exportname": "--name",
    "--export-name": "--name",
    "-v": "--verbose",
}


class HelpfulParser(argparse.ArgumentParser):
    """An argument parser whose errors say what is wrong and which option was probably meant.

    An error takes three lines instead of the full list of options, which `--help` presents better.
    Set `example` to a working argument string.
    """

    example = ""

    def error(self, message: str) -> NoReturn:
        """Print the error and a suggested next step, then exit with status 2."""
        words = message.removeprefix("unrecognized arguments: ")
        closest = self._closest_option(words.split()) if words != message else ""
        if closest:
            next_step = f"did you mean {closest}? See {self.prog} --help"
        else:
            next_step = f"{self.prog} --help, or try: {self.prog} {self.example}"
        print(
            f"nbdserver: invalid command line\nWhy   {message}\nNext  {next_step}",
            file=sys.stderr,
        )
        raise SystemExit(EXIT_USAGE)

    def _closest_option(self, unknown: list[str]) -> str:
        """Return the known option closest to the first unknown one, or "" if none is close."""
        known = list(self._option_string_actions)
        for word in unknown:
            name = word.partition("=")[0]
            if name in _OTHER_SERVERS_OPTIONS:
                return _OTHER_SERVERS_OPTIONS[name]
            if name.startswith("-"):
                return next(iter(difflib.get_close_matches(name, known, 1)), "")
        return ""


DESCRIPTION: Final = """\
Serve files and block devices over NBD, the network block device protocol. Each FILE becomes one
export, which clients select by name. A single FILE without a NAME is the default export, whose name
is empty. With several files, NAME defaults to the file's base name.
"""
EPILOG: Final = """\
examples:
  truncate -s 1G disk.img
  python -m nbdserver disk.img --socket /tmp/nbd.sock
      serve a file on a Unix socket; check it from another terminal with one of
      nbdinfo 'nbd+unix:///?socket=/tmp/nbd.sock'
      qemu-img info 'nbd+unix:///?socket=/tmp/nbd.sock'
  python -m nbdserver data=/dev/vg0/data --ro iso=debian.iso --listen 127.0.0.1
      serve two exports over TCP: nbd://127.0.0.1/data and the read-only nbd://127.0.0.1/iso
  nbd-client 127.0.0.1 /dev/nbd0 -N data -C 4
      attach the first of them as a block device, over four connections
  systemd-socket-activate -l 10809 python -m nbdserver disk.img
      inherit the listening sockets (LISTEN_FDS)
  python -m nbdserver disk.img --listen 0.0.0.0 --tls required --tls-certificates /etc/nbd \\
                      --tls-verify-clients --client backup
      require TLS 1.3 and a client certificate with the name "backup"; connect with
      nbdinfo 'nbds://server.example/?tls-certificates=/home/backup/certificates'

Without --tls nothing is encrypted, and any client that can connect can use every export. In that
case use --listen only on loopback or on a trusted network. A Unix socket is accessible to the
server's user and group. TLS is never required on a Unix socket.

signals: on SIGTERM or SIGINT the server completes the requests it has received and exits. SIGUSR1
prints counters. SIGHUP, SIGUSR2 and SIGPIPE are ignored.
exit status: 0 stopped, 2 usage error, 8 unusable file or address, 9 permission denied.
"""

#: The files in the --tls-certificates directory: the server's certificate, the server's key, and
#: the CA certificate that verifies clients.
CERTIFICATE_FILES: Final = ("server-cert.pem", "server-key.pem", "ca-cert.pem")


@dataclass(frozen=True, slots=True)
class Served:
    """One file and how it is to be exported."""

    name: str
    path: Path
    read_only: bool


@dataclass(frozen=True, slots=True)
class Encryption:
    """The TLS settings. `clients` maps an export name to the certificate names that may use it."""

    mode: TlsMode = TlsMode.OFF
    files: TlsServerFiles | None = None
    clients: Mapping[str, Sequence[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class BlockSizes:
    """The block size constraints that the server advertises and enforces."""

    minimum_bytes: int = 1
    preferred_bytes: int = 4096
    maximum_bytes: int = PAYLOAD_BYTES_MAX


@dataclass(frozen=True, slots=True)
class Settings:
    """The parsed command line."""

    files: tuple[Served, ...]
    sockets: tuple[Path, ...]
    addresses: tuple[tuple[str, int], ...]
    description: str
    block_sizes: BlockSizes
    limits: Limits
    encryption: Encryption
    verbose: bool
    writers: Writers = "many"
    cache: str = "writeback"


def parse_address(text: str) -> tuple[str, int]:
    """Parse HOST:PORT, [IPV6]:PORT or HOST into (host, port). Raises ArgumentTypeError.

    The host `*` means every address and is returned as "".
    """
    if text.isdecimal():
        raise argparse.ArgumentTypeError(
            f"{text} is not a host; for port {text} on loopback, use 127.0.0.1:{text}"
        )
    if text.count(":") > 1 and not text.startswith("["):
        # ::1:8000 is a valid address, but the user most likely meant port 8000 of ::1.
        before, _, last = text.rpartition(":")
        if _is_ipv6(text) and not (last.isdecimal() and _is_ipv6(before)):
            return text, NBD_DEFAULT_PORT
        raise argparse.ArgumentTypeError(
            f"{text!r}: an IPv6 address needs brackets, like [::1]:{NBD_DEFAULT_PORT}"
        )
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]"):
        host, port = text, str(NBD_DEFAULT_PORT)
    host = host.removeprefix("[").removesuffix("]")
    if not host:
        raise argparse.ArgumentTypeError(
            f"{text!r} has no host: use 127.0.0.1 for loopback, 0.0.0.0 for every IPv4 address, "
            "or [::] or * for every address"
        )
    if not port.isdecimal() or int(port) > 65535:
        raise argparse.ArgumentTypeError(f"{port!r} is not a port number from 0 to 65535")
    return "" if host == "*" else host, int(port)


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def parse_block_sizes(text: str) -> BlockSizes:
    """Parse MINIMUM[,PREFERRED[,MAXIMUM]], in bytes. Raises ArgumentTypeError."""
    parts = text.split(",")
    if len(parts) > 3 or not all(part.isdecimal() and int(part) for part in parts):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not one to three sizes in bytes, like 512,4096,1048576"
        )
    numbers = [int(part) for part in parts]
    preferred = max(4096, numbers[0])
    return BlockSizes(*numbers, *(preferred, PAYLOAD_BYTES_MAX)[len(numbers) - 1 :])


def parse_file(text: str) -> tuple[str | None, Path]:
    """Parse [NAME=]FILE into (name, path). A name cannot contain a slash, so ./a=b is a file."""
    name, equals, path = text.partition("=")
    if not equals or "/" in name:
        return None, Path(text)
    return name, Path(path)


def parse_limit(text: str) -> tuple[str, float]:
    """Parse NAME=VALUE into (name, value). Raises ArgumentTypeError with a message for the user."""
    name, equals, value = text.partition("=")
    try:
        if not equals:
            raise LimitInvalid(f"{text!r} is not NAME=VALUE")
        return name, limits.parse(name, value)
    except LimitInvalid as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _parser() -> argparse.ArgumentParser:
    parser = HelpfulParser(
        prog="python -m nbdserver",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.example = "disk.img --socket /tmp/nbd.sock"
    parser.add_argument("files", metavar="[NAME=]FILE", nargs="*", type=parse_file)
    what = parser.add_argument_group("exports")
    what.add_argument(
        "--ro", metavar="[NAME=]FILE", action="append", default=[], type=parse_file,
        help="export another file, read-only; may be repeated",
    )  # fmt: skip
    what.add_argument("--read-only", action="store_true", help="export all files read-only")
    what.add_argument("--name", help="the export name of a single FILE, instead of NAME=")
    what.add_argument("--description", default="", help="a description that clients can display")
    what.add_argument(
        "--block-size", metavar="MIN[,PREF[,MAX]]", type=parse_block_sizes, default=BlockSizes(),
        help="block size constraints in bytes, which are enforced; default 1,4096,33554432",
    )  # fmt: skip
    what.add_argument(
        "--writers", choices=WRITERS, default="many",
        help="one: the newest connection that writes to an export evicts the previous writer, and "
        "multi-conn is not offered; default many",
    )  # fmt: skip
    what.add_argument(
        "--cache", choices=("direct", "writeback"), default="writeback",
        help="direct: read and write past the page cache, which is faster for files that are "
        "larger than memory; default writeback",
    )  # fmt: skip
    where = parser.add_argument_group("listeners")
    where.add_argument(
        "--socket", metavar="PATH", action="append", default=[], type=Path,
        help="listen on a Unix socket; may be repeated",
    )  # fmt: skip
    where.add_argument(
        "--listen", metavar="HOST:PORT", action="append", default=[], type=parse_address,
        help=f"listen on TCP; the default port is {NBD_DEFAULT_PORT}, and 0 picks a free one; "
        "[::] is every IPv6 and IPv4 address; may be repeated",
    )  # fmt: skip
    _add_encryption(parser)
    bounds = parser.add_argument_group("limits")
    bounds.add_argument(
        "--limit", metavar="NAME=VALUE", action="append", default=[], type=parse_limit,
        help="change a limit, like clients=16 or total_bytes=64MiB; may be repeated",
    )  # fmt: skip
    bounds.add_argument(
        "--limits", action="store_true", help="print all limits with their defaults, and exit"
    )
    parser.add_argument("--verbose", action="store_true", help="log every client")
    return parser


def _add_encryption(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("TLS 1.3 and access control")
    group.add_argument(
        "--tls", choices=[mode.value for mode in TlsMode], default=TlsMode.OFF.value,
        help="whether TLS is offered, or required of TCP clients; default off",
    )  # fmt: skip
    group.add_argument(
        "--tls-certificates", metavar="DIR", type=Path,
        help=f"a directory with {', '.join(CERTIFICATE_FILES)}, as for qemu and nbdkit",
    )  # fmt: skip
    for name, text in (
        ("cert", "the server's certificate"),
        ("key", "the server's private key"),
        ("ca", "the CA certificate that verifies clients"),
    ):
        group.add_argument(f"--tls-{name}", metavar="FILE", type=Path, help=f"{text} (PEM)")
    group.add_argument(
        "--tls-verify-clients", action="store_true",
        help="require every TLS client to present a certificate signed by the CA",
    )  # fmt: skip
    group.add_argument(
        "--client", metavar="[EXPORT=]NAME", action="append", default=[], type=parse_client,
        help="restrict EXPORT, or all exports, to certificates with NAME (a subject alternative "
        "name, or the common name if there is none); may be repeated",
    )  # fmt: skip


def parse_client(text: str) -> tuple[str | None, str]:
    """Parse [EXPORT=]NAME into (export, name)."""
    export, equals, name = text.rpartition("=")
    return (export if equals else None), name


def _encryption(
    parser: argparse.ArgumentParser, parsed: argparse.Namespace, names: Sequence[str]
) -> Encryption:
    """Validate the TLS options and return them. Exits with status 2 on a usage error."""
    mode = TlsMode(parsed.tls)
    given = [parsed.tls_cert, parsed.tls_key, parsed.tls_ca]
    if mode is TlsMode.OFF:
        if any(given) or parsed.tls_certificates or parsed.tls_verify_clients or parsed.client:
            parser.error("certificate options and --client need --tls allowed or --tls required")
        return Encryption()
    if parsed.tls_certificates is not None:
        found = [parsed.tls_certificates / name for name in CERTIFICATE_FILES]
        given = [each or default for each, default in zip(given, found, strict=True)]
    certificate, key, authority = given
    if certificate is None or key is None:
        parser.error("--tls needs --tls-certificates DIR, or --tls-cert and --tls-key")
    if parsed.tls_verify_clients and authority is None:
        parser.error("--tls-verify-clients needs --tls-ca or --tls-certificates")
    if parsed.client and not parsed.tls_verify_clients:
        parser.error("--client needs --tls-verify-clients: an unverified name proves nothing")
    asked = str(authority) if parsed.tls_verify_clients else ""
    files = TlsServerFiles(str(certificate), str(key), asked)
    clients: dict[str, list[str]] = {}
    for export, name in parsed.client:
        if export is not None and export not in names:
            parser.error(f"--client refers to the unknown export {export!r}")
        for each in names if export is None else [export]:
            clients.setdefault(each, []).append(name)
    return Encryption(mode, files, clients)


def parse_arguments(
    arguments: Sequence[str], environment: Mapping[str, str] = os.environ
) -> Settings | None:
    """Parse the command line. Exits with status 2 on a usage error.

    Returns None after printing the table for `--limits`. If `environment` announces inherited
    sockets (LISTEN_FDS), `--socket` and `--listen` are optional.
    """
    parser = _parser()
    parsed = parser.parse_args(arguments)
    if parsed.limits:
        print(limits.table())
        return None
    given = [(name, path, parsed.read_only) for name, path in parsed.files]
    given += [(name, path, True) for name, path in parsed.ro]
    if not given:
        parser.error("no file to serve: specify [NAME=]FILE")
    if parsed.name is not None:
        if len(given) > 1 or given[0][0] is not None:
            parser.error("--name is for a single FILE; otherwise write NAME=FILE")
        given = [(parsed.name, *given[0][1:])]
    if not parsed.socket and not parsed.listen and "LISTEN_FDS" not in environment:
        parser.error("no address to listen on: specify --socket PATH, --listen HOST:PORT, or both")
    unnamed = "" if len(given) == 1 else None
    files = []
    for name, path, read_only in given:
        if name is None:
            name = path.name if unnamed is None else unnamed
        files.append(Served(name, path, read_only))
    names = [each.name for each in files]
    if len(set(names)) < len(names):
        parser.error("two exports have the same name; write NAME=FILE")
    for text in (parsed.description, *names):
        if any("\udc80" <= each <= "\udcff" for each in text):
            parser.error(f"names and --description must be UTF-8, and {text!a} is not")
        if len(text.encode(errors="surrogateescape")) > STRING_BYTES_MAX:
            parser.error(f"names and --description are limited to {STRING_BYTES_MAX} bytes")
    try:
        chosen = limits.make(dict(parsed.limit))
    except LimitInvalid as error:
        parser.error(str(error))
    return Settings(
        tuple(files),
        tuple(parsed.socket),
        tuple(parsed.listen),
        parsed.description,
        parsed.block_size,
        chosen,
        _encryption(parser, parsed, names),
        parsed.verbose,
        parsed.writers,
        parsed.cache,
    )
