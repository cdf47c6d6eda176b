"""`ip:ADDRESS/PREFIX [dev INTERFACE]`: a floating address, managed with iproute2.

The address has a lifetime of a few seconds, and is renewed only while the worker confirms that this
node serves the volume. So the kernel removes it from a node whose daemon hangs or has died. An
address with a longer lifetime was configured by another program, and is never changed or removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import json
import time
from typing import Any, Final

from repl.attach.host.processes import has_capability
from repl.config.services import ServiceSettings
from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.services import programs
from repl.node.supervisor.services.kinds import neighbours
from repl.node.supervisor.services.kinds.needs import Lack, Prelude
from repl.node.supervisor.services.kinds.neighbours import Interface
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.site import Site
from repl.node.tasks import Tasks
from repl.system.files import read_attribute

RENEWAL_PAUSE_S: Final = 0.4
UNCONFIRMED_PAUSE_S: Final = 0.05
#: The kernel may remove an expired address this much later, because it rounds its timer.
EXPIRY_MARGIN_S: Final = 2.0
#: A new address is announced this often, once with each renewal.
ANNOUNCEMENTS: Final = 4
#: An interface may be without carrier, or refuse the address, this long. Links flap.
FLAP_S: Final = 5.0
CAP_NET_ADMIN: Final = 12
CAP_NET_RAW: Final = 13

Fields = dict[str, Any]


class AddressService(Service):
    """One floating IPv4 or IPv6 address."""

    def __init__(self, settings: ServiceSettings, site: Site) -> None:
        super().__init__(settings, site)
        self._address = ipaddress.ip_interface(settings.words[0])
        self._host = self._address.ip
        self._renewals = Tasks()
        self._announcements_left = 0
        self._why_lost = ""
        self._renewed_s = 0.0
        #: The interface that has had the address last.
        self._holder = ""
        #: Since when `_holder` is down or without carrier.
        self._down_since_s: float | None = None

    async def check(self) -> None:
        await self._own_interfaces()
        await self._interface()

    async def _find_lack(self, prelude: Prelude) -> Lack | None:
        advice = "run repld as root, with that capability"
        if not has_capability(CAP_NET_ADMIN):
            return Lack("adding an address needs CAP_NET_ADMIN", advice)
        interface = await self._interface()
        if not has_capability(CAP_NET_RAW) and await self._link(interface) is not None:
            return Lack("announcing an address needs CAP_NET_RAW", advice)
        # An earlier service may set the interface up.
        if self._host.version == 6 and not (prelude.runs_units or prelude.runs_commands):
            setting = f"net/ipv6/conf/{interface}/disable_ipv6"
            if read_attribute(f"/proc/sys/{setting}") == "1":
                return Lack(f"IPv6 is disabled on {interface}", f"sysctl {setting}=0")
        return None

    async def check_running(self) -> None:
        if self._down_since_s is not None and time.monotonic() - self._down_since_s > FLAP_S:
            raise self._no_link(self._holder, "cannot be reached")

    async def start(self) -> None:
        await self._renewals.close()
        self._down_since_s = None
        self._why_lost, self._announcements_left = "", ANNOUNCEMENTS
        while not await self._hold():
            await asyncio.sleep(UNCONFIRMED_PAUSE_S)
        self._renewals.start(self._renew(), f"renew {self._host}")

    async def stop(self) -> None:
        await self._renewals.close()  # a renewal under way could add the address again
        for interface, found in await self._assignments():
            if self._is_floating(found):
                address = f"{self._host}/{found['prefixlen']}"
                ran = await programs.run(["ip", "address", "delete", address, "dev", interface])
                # The address may have expired just now.
                if ran.status and await self._assignments():
                    raise self.failure("stop", f"ip: {ran.last_line}")

    async def cut_off(self) -> None:
        with contextlib.suppress(ReplError):  # `stop` follows, and reports a failure
            await self.stop()

    @property
    def has_lapsed(self) -> bool:
        return time.monotonic() > self._renewed_s + self._site.address_lifetime_s

    async def why_lost(self) -> str:
        return self._why_lost

    async def _renew(self) -> None:
        is_held, worked_s = True, time.monotonic()
        while True:
            await asyncio.sleep(RENEWAL_PAUSE_S if is_held else UNCONFIRMED_PAUSE_S)
            try:
                is_held, worked_s = await self._hold(), time.monotonic()
            except ReplError as error:
                is_held = True
                if await self._is_holder_down():  # a restart would not help
                    worked_s = time.monotonic()
                elif time.monotonic() - worked_s > FLAP_S:
                    self._why_lost = error.why
                    return

    async def _is_holder_down(self) -> bool:
        try:
            self._note_link((await self._ip("link", "show", "dev", self._holder))[0]["flags"])
        except ReplError:  # the interface is gone
            self._note_link([])
        return self._down_since_s is not None

    def _note_link(self, flags: list[str]) -> None:
        if _has_link(flags):
            self._down_since_s = None
            return
        self._announcements_left = ANNOUNCEMENTS  # the cable may return in another port
        if self._down_since_s is None:
            self._down_since_s = time.monotonic()

    async def _hold(self) -> bool:
        """Add or renew the address. Return False if the worker's confirmation is missing."""
        if not self._site.is_confirmed():
            return False
        own = await self._own_interfaces()
        if own:
            interface, has_route = own[0][0], bool(own[0][1].get("noprefixroute"))
            self._note_link(own[0][1]["link_flags"])
        else:
            interface = await self._interface()
            has_route = interface in await self._routed_interfaces()
            await self._await_free(interface)
            self._announcements_left, self._down_since_s = ANNOUNCEMENTS, None
        self._holder = interface
        if not self._site.is_confirmed():
            return False
        lifetime = str(self._site.address_lifetime_s)
        options = ["valid_lft", lifetime, "preferred_lft", lifetime]
        if self._host.version == 6:
            # A deprecated address is no source for new connections, such as the one to the peer.
            options = ["valid_lft", lifetime, "preferred_lft", "0", "nodad"]
            # Otherwise the subnet's route would get the address's lifetime.
            options += ["noprefixroute"] if has_route else []
        await self._ip("address", "replace", str(self._address), "dev", interface, *options)
        self._renewed_s = time.monotonic()
        is_due = self._announcements_left and self._down_since_s is None
        if is_due and (link := await self._link(interface)) is not None:
            self._announcements_left -= 1
            try:
                neighbours.announce(link, self._host)
            except OSError as error:
                raise self._cannot_send(interface, error) from None
        return True

    async def _await_free(self, interface: str) -> None:
        """Wait for the address to expire on a former primary. Raises ReplError if it does not."""
        link = await self._link(interface)
        deadline_s = time.monotonic() + self._site.address_lifetime_s + EXPIRY_MARGIN_S
        try:
            while link is not None and (owner := await neighbours.find_owner(link, self._host)):
                if time.monotonic() > deadline_s:
                    why = f"{self._host} is in use by {owner} on the network of {interface}"
                    raise self.failure("start", why, "remove it there, or choose another address")
        except OSError as error:
            raise self._cannot_send(interface, error) from None

    def _cannot_send(self, interface: str, error: OSError) -> ReplError:
        why = f"the neighbours on {interface} cannot be reached: {error.strerror}"
        return self.failure("start", why, f"ip link show dev {interface}")

    # Queries.

    async def _assignments(self) -> list[tuple[str, Fields]]:
        """Return each interface of this node that has the address, with its properties there."""
        return [
            (interface["ifname"], found | {"link_flags": interface["flags"]})
            for interface in await self._ip("address", "show", "to", str(self._host))
            for found in interface.get("addr_info", ())
            if "local" in found
        ]

    def _is_floating(self, found: Fields) -> bool:
        lifetime_s = found.get("valid_life_time", 0)
        return bool(found.get("dynamic")) and lifetime_s <= self._site.address_lifetime_s

    async def _own_interfaces(self) -> list[tuple[str, Fields]]:
        """Return `_assignments`. Raises ReplError if another program has made one of them."""
        assignments = await self._assignments()
        for interface, found in assignments:
            if not self._is_floating(found):
                raise self._unavailable(
                    f"{self._host} is in use: it is a fixed address of {interface}",
                    "remove it from the network configuration, or choose another address",
                )
        return assignments

    async def _routed_interfaces(self) -> list[str]:
        """Return the interfaces that reach the address without a gateway, the best one first."""
        routes = [
            route
            for route in await self._ip("route", "show", "match", str(self._host))
            if "dev" in route and route["dst"] != "default" and not {"gateway", "via"} & set(route)
        ]
        routes.sort(key=lambda route: -ipaddress.ip_network(route["dst"]).prefixlen)
        return [route["dev"] for route in routes]

    async def _interface(self) -> str:
        """Return the interface for the address. Raises ReplError if there is none that is up."""
        names = self.settings.words[1:] or await self._routed_interfaces()
        if not names:
            raise self._unavailable(
                f"no interface is in the subnet of {self._host}",
                f'bring one up, or name it:  "ip:{self._address} dev INTERFACE"',
            )
        if not _has_link((await self._ip("link", "show", "dev", names[0]))[0]["flags"]):
            raise self._no_link(names[0], "cannot start")
        return names[0]

    def _no_link(self, interface: str, verdict: str) -> Refused:
        return Refused(
            f"{self.name} {verdict} on {self._site.node}.",
            f"{interface} is down, or has no carrier",
            f"check its cable and its switch port:  ip link show dev {interface}",
            code="SERVICE_UNAVAILABLE",
        )

    async def _link(self, interface: str) -> Interface | None:
        """Return the interface if it has neighbours that resolve addresses."""
        found = (await self._ip("link", "show", "dev", interface))[0]
        if found.get("link_type") != "ether" or "NOARP" in found["flags"]:
            return None
        return Interface(
            interface, found["ifindex"], bytes.fromhex(found["address"].replace(":", ""))
        )

    async def _ip(self, *arguments: str) -> list[Fields]:
        ran = await programs.run(["ip", "-json", f"-{self._host.version}", *arguments])
        if not ran.status:
            with contextlib.suppress(ValueError):
                return list(json.loads(ran.output or "[]"))
        missing = ran.status == programs.CANNOT_RUN
        advice = "apt-get install iproute2" if missing else "ip address show"
        raise self._unavailable(f"ip {' '.join(arguments[:2])}: {ran.last_line}", advice)


def _has_link(flags: list[str]) -> bool:
    return "UP" in flags and "NO-CARRIER" not in flags
