"""The description of a cluster, from which every configuration file and script is derived.

An operator's arguments and a bundle's JSON pass the same checks, in the constructors. The field
names are the JSON format, which bundles and installed machines keep.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import json
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from repl.config import constants, kinds
from repl.config.addresses import Address, numeric_host
from repl.config.constants import NAME_PATTERN, NAME_RULE
from repl.system.typed_json import JsonReader

#: Format 1 has two nodes and perhaps a witness, and lacks the fields `_ROLES`. A cluster of that
#: shape is still written in it, so that release 0.2 can read it. Format 2 lacks `addresses`, and
#: is written unless a node has several.
FORMAT = 3
_ROLES = ("is_node", "is_voter", "zone")
VOTER_COUNTS = (3, 5)
REPLICATION_PORT = 7790
VOTER_CLIENT_PORT = constants.VOTER_CLIENT_PORT
VOTER_PEER_PORT = 7792
LEASE_S_MIN, LEASE_S_MAX = 0.5, 30.0
_ID = re.compile(r"[0-9a-f]{16}")
_READER = JsonReader(needs_exact_keys=True, takes_any_integer=True)


def new_id() -> str:
    return secrets.token_hex(8)


def normal_address(text: str) -> str:
    """Return an IP address in its shortest form. Raises ValueError unless a machine can have it."""
    number = numeric_host(text[1:-1] if text.startswith("[") and text.endswith("]") else text)
    if number is None:
        raise ValueError(f"{text!r} is not an IPv4 or IPv6 address without a port")
    if number.is_unspecified or number.is_multicast or str(number) == "255.255.255.255":
        raise ValueError(f"{text} is not the address of one machine")
    if "%" in text or (isinstance(number, ipaddress.IPv6Address) and number.is_link_local):
        raise ValueError(f"{text!r} is valid on one link only; use a unique local address")
    return str(number)


@dataclass(frozen=True, slots=True)
class Machine:
    """A data node, a voter, or both. A witness is only a voter."""

    name: str
    #: The main address. The voter uses it, and it tells the machine from a clone.
    address: str
    #: Changes whenever the machine's voter must start without its earlier data.
    voter_id: str
    #: Whether that voter founds the etcd cluster. Otherwise it joins the running one.
    is_founder: bool = True
    is_node: bool = True
    is_voter: bool = True
    #: A node's `[cluster] zone`. If it is empty, the operator's stays.
    zone: str = ""
    #: If the node has several addresses: all of them, in order of preference.
    addresses: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _check_name(self.name)
        if self.name.lower() == "ca" or numeric_host(self.name) is not None:
            raise ValueError(f"a machine named {self.name} cannot have a certificate")
        self._check_addresses()
        _check_id(self.voter_id)
        if self.zone:
            _check_name(self.zone)
        if not self.is_node and (self.zone or not self.is_voter):
            raise ValueError(f"{self.name} holds no data, so it is a voter and has no zone")

    def _check_addresses(self) -> None:
        for address in self.all_addresses:
            if normal_address(address) != address:
                raise ValueError(f"{address!r} is not in its shortest form")
        if self.address not in self.all_addresses:
            raise ValueError(f"the addresses of {self.name} lack {self.address}")
        if len(self.addresses) > kinds.ADDRESSES_PER_PEER_MAX:
            raise ValueError(f"{self.name} has more than {kinds.ADDRESSES_PER_PEER_MAX} addresses")
        if self.addresses and not self.is_node:
            raise ValueError(
                f"{self.name} only votes, and etcd uses one network; give it one address, on the "
                "network of each node's last address"
            )

    @property
    def all_addresses(self) -> tuple[str, ...]:
        return self.addresses or (self.address,)

    def at(self, addresses: Sequence[str]) -> Machine:
        """Return the machine with these addresses. If they lack its main one, the last is that."""
        main = self.address if self.address in addresses else addresses[-1]
        several = tuple(addresses) if len(addresses) > 1 else ()
        return dataclasses.replace(self, address=main, addresses=several)

    def moved(self, addresses: Sequence[str]) -> Machine:
        """Do as `at`, but a single address replaces only the main one, and none changes nothing."""
        if len(addresses) != 1:
            return self.at(addresses or self.all_addresses)
        (main,) = addresses
        others = [each for each in self.all_addresses if each != main or each == self.address]
        wanted = [main if each == self.address else each for each in others]
        return self.at([main]).at(wanted)

    @property
    def replication_addresses(self) -> list[str]:
        return [str(Address(each, REPLICATION_PORT)) for each in self.all_addresses]

    @property
    def replication_address(self) -> str:
        return str(Address(self.address, REPLICATION_PORT))

    @property
    def client_url(self) -> str:
        return f"https://{Address(self.address, VOTER_CLIENT_PORT)}"

    @property
    def peer_url(self) -> str:
        return f"https://{Address(self.address, VOTER_PEER_PORT)}"

    @property
    def is_on_loopback(self) -> bool:
        return ipaddress.ip_address(self.address).is_loopback


@dataclass(frozen=True, slots=True)
class InitialVolume:
    """A volume that a node gets when it first joins. `mount` is a directory, or empty."""

    name: str
    size: str
    mount: str = ""

    def __post_init__(self) -> None:
        _check_name(self.name)
        try:
            kinds.volume_size(self.size)
        except ValueError as problem:
            raise ValueError(f"the size of {self.name}: {problem}") from problem
        first, *parts = self.mount.split("/")
        is_plain = self.mount.isprintable() and not {"", ".", ".."} & set(parts)
        if first or not is_plain or self.mount.endswith(" "):
            raise ValueError(f"{self.mount!r} is not a plain absolute path")


@dataclass(frozen=True, slots=True)
class Cluster:
    """The machines, the lease and the first volumes of a cluster.

    Its first two machines are the pair: data nodes that name each other in their files.
    """

    id: str
    #: Rises with every change, so that a machine can refuse an outdated bundle.
    serial: int
    #: etcd's cluster token. Voters with different tokens refuse each other.
    token: str
    lease_s: float
    machines: tuple[Machine, ...]
    volumes: tuple[InitialVolume, ...]

    def __post_init__(self) -> None:
        _check_id(self.id)
        _check_id(self.token)
        if len(self.nodes) < 2 or self.nodes[:2] != self.pair:
            raise ValueError("a cluster begins with two nodes")
        if self.has_voters and len(self.voters) not in VOTER_COUNTS:
            raise ValueError(f"a cluster has three or five voters, not {len(self.voters)}")
        if not self.has_voters and (self.machines != self.pair or any(n.zone for n in self.pair)):
            raise ValueError("a third node and zones need voters, and this cluster has no witness")
        if not LEASE_S_MIN <= self.lease_s <= LEASE_S_MAX:
            raise ValueError(f"the lease must be {LEASE_S_MIN:g} to {LEASE_S_MAX:g} seconds")
        check_distinct("name", [each.name.lower() for each in self.machines])
        addresses = [address for each in self.machines for address in each.all_addresses]
        check_distinct("address", addresses)
        check_distinct("volume", [each.name for each in self.volumes])
        check_distinct("directory", [each.mount for each in self.volumes if each.mount])
        if len({ipaddress.ip_address(each).is_loopback for each in addresses}) > 1:
            raise ValueError("other machines cannot reach a loopback address; use all or none")

    @property
    def nodes(self) -> tuple[Machine, ...]:
        return tuple(each for each in self.machines if each.is_node)

    @property
    def pair(self) -> tuple[Machine, ...]:
        return self.machines[:2]

    @property
    def voters(self) -> tuple[Machine, ...]:
        return tuple(each for each in self.machines if each.is_voter)

    @property
    def has_voters(self) -> bool:
        return bool(self.voters)

    @property
    def is_on_loopback(self) -> bool:
        return self.machines[0].is_on_loopback

    @property
    def can_move_votes(self) -> bool:
        """Whether a machine has no vote. If so, `voters` may not be etcd's members any longer."""
        return 0 < len(self.voters) < len(self.machines)

    def machine(self, name: str) -> Machine:
        """Return the machine of that name. Raises ValueError."""
        for each in self.machines:
            if each.name == name:
                return each
        names = ", ".join(each.name for each in self.machines)
        raise ValueError(f"the cluster has no machine {name!r}, only {names}")

    def peer_of(self, node: Machine) -> Machine | None:
        """Return the other node of the pair. A further node knows its peers from the catalogue."""
        return self.pair[1 - self.pair.index(node)] if node in self.pair else None

    def changed(self, *machines: Machine, token: str = "") -> Cluster:
        """Return the next description, with these machines added or in place of their namesakes."""
        by_name = {each.name: each for each in (*self.machines, *machines)}
        return dataclasses.replace(
            self, serial=self.serial + 1, token=token or self.token, machines=(*by_name.values(),)
        )


def first_roles(index: int, count: int) -> dict[str, Any]:
    """Return the roles of one of the `count` machines of a pair and its witness."""
    if count not in (2, 3):
        raise ValueError(
            f"a cluster begins with two nodes and at most one witness, so 2 or 3 machines, not "
            f"{count}; `cluster add` adds more"
        )
    return dict(zip(_ROLES, (index < 2, count == 3, ""), strict=True))


def check_distinct(what: str, values: list[str]) -> None:
    """Raise ValueError if a value is repeated."""
    seen = set()
    for value in values:
        if value in seen:
            raise ValueError(f"the {what} {value} is given twice")
        seen.add(value)


def _check_name(name: str) -> None:
    if not NAME_PATTERN.fullmatch(name):
        raise ValueError(f"{name!r} is not usable as a name; a name is {NAME_RULE}")


def _check_id(text: str) -> None:
    if not _ID.fullmatch(text):
        raise ValueError("an id is not 16 hexadecimal digits")


def encode(cluster: Cluster, machine: str = "") -> bytes:
    """Return the JSON of a cluster, with the name of the machine that the copy is for."""
    described = dataclasses.asdict(cluster)
    version = _oldest_format(cluster)
    unknown = {1: ("addresses", *_ROLES), 2: ("addresses",)}.get(version, ())
    described["machines"] = [
        {key: value for key, value in each.items() if key not in unknown}
        for each in described["machines"]
    ]
    fields = {"format": version, "machine": machine, "cluster": described}
    return (json.dumps(fields, indent=2) + "\n").encode()


def _oldest_format(cluster: Cluster) -> int:
    if any(each.addresses for each in cluster.machines):
        return FORMAT
    is_plain_pair = cluster.nodes == cluster.pair and not any(each.zone for each in cluster.pair)
    return 1 if is_plain_pair else 2


def decode(data: bytes) -> tuple[Cluster, str]:
    """The inverse of `encode`. Raises ValueError."""
    try:
        fields = json.loads(data)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    match fields:
        case {"format": int(found)} if not 1 <= found <= FORMAT:
            raise ValueError(f"it has format {found}, and this release reads up to {FORMAT}")
        case {
            "format": int(version),
            "machine": str(machine),
            "cluster": {"machines": list(machines), "volumes": list()} as cluster,
        }:
            for index, each in enumerate(machines):
                if isinstance(each, dict) and version <= 2:
                    each["addresses"] = []
                if isinstance(each, dict) and version == 1:
                    each.update(first_roles(index, len(machines)))
            return _READER.read(Cluster, cluster, "cluster"), machine
    raise ValueError("it does not describe a cluster")
