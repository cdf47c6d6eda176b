"""The status of clients that wait for a volume on this node, with advice for the operator.

The worker knows only its connected clients. The supervisor also sees clients that it holds in
negotiation, clients that it refuses repeatedly, and the volume's local block device.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from repl.api.problems import with_advice
from repl.api.schema import VolumeStatus
from repl.api.status import is_forwarding
from repl.attach.registry import Record
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor.attachment_status import current_record

#: A client counts as retrying after `RETRIES_MIN` refusals that span at least `RETRIES_SPAN_S`.
RETRIES_MIN: Final = 3
RETRIES_SPAN_S: Final = 1.0
#: The longest pause between two retries. QEMU doubles its pause up to 16 s.
RETRY_PAUSE_MAX_S: Final = 20.0
#: A retrying client has given up once it is silent for 2.5 times its last pause, and for at least
#: this long.
SILENCE_MIN_S: Final = 3.0
#: Requests that reach no primary are reported after this time. A switch takes less.
UNROUTED_MIN_S: Final = 1.0


class Refusals:
    """One volume's recent refusals, to distinguish a retrying client from one that left."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._count = 0
        self._first_s = self._last_s = self._pause_s = 0.0

    def add(self) -> bool:
        """Count one refused attempt to connect. Return whether it is the first of a series."""
        now_s = self._clock()
        if not self.is_recent:
            self._count, self._first_s, self._last_s = 0, now_s, now_s
        self._count += 1
        self._pause_s, self._last_s = now_s - self._last_s, now_s
        return self._count == 1

    @property
    def is_recent(self) -> bool:
        """Whether a refusal now would continue the series."""
        return bool(self._count) and self._clock() - self._last_s <= RETRY_PAUSE_MAX_S

    @property
    def is_retrying(self) -> bool:
        silence_s = min(max(SILENCE_MIN_S, 2.5 * self._pause_s), RETRY_PAUSE_MAX_S)
        return (
            self._count >= RETRIES_MIN
            and self._last_s - self._first_s >= RETRIES_SPAN_S
            and self._clock() - self._last_s <= silence_s
        )


def with_waiting_clients(
    volume: VolumeStatus, run: Path, held: int, is_retrying: bool
) -> VolumeStatus:
    """Return `volume` with `waiting_clients`, and with `why` and `next` extended if any wait.

    `run` is the directory of the control socket. `held` and `is_retrying` come from the NBD
    listener.
    """
    name, serving = volume["name"], volume["serving"]
    primary = volume["export"]["primary"]
    no_primary = not serving and primary is None
    record = current_record(run, name)
    device = record.device if record is not None and _device_waits(record, volume) else ""
    held = 0 if serving else held
    # Ignore two kinds of retries. The attachment monitor of a waiting device retries, but the
    # device is already reported. And if the peer is primary, a client that knows both nodes may be
    # refused here before it connects there.
    is_retrying = is_retrying and (no_primary or serving) and not device
    forwarding = volume.get("forwarding")
    has_route = serving or is_forwarding(volume)
    stalled = volume["nbd"].get("stalled_clients", 0) if has_route and "nbd" in volume else 0
    unrouted = 0
    if forwarding is not None and (forwarding["waiting_s"] or 0) >= UNROUTED_MIN_S:
        unrouted = volume["clients"] - forwarding["primary_only_clients"]

    who = [f"the attached device {device}"] if device else []
    who += [_clients(held, "held NBD client")] if held else []
    who += ["an NBD client that keeps retrying"] if is_retrying else []
    connected = max(stalled, unrouted)
    who += [_clients(connected, "connected NBD client")] if connected else []
    if not who:
        return volume | {"waiting_clients": None}

    step: Steps
    if unrouted and primary is not None:
        cause, step = _not_forwarded(volume, primary)
    elif is_forwarding(volume) and stalled and not device:
        cause = f"{primary} has completed no forwarded request for several seconds"
        step = Step(command=f"replctl status {name}", node=primary or "")
    elif not serving:
        cause, step = _not_served(volume, primary)
    elif device:
        assert record is not None
        cause, step = record.frozen or "its monitor process has ended", ""
    elif is_retrying:
        cause = "the volume has reached its limit on clients"
        step = "disconnect a client, or raise `clients` in [nbd.limits] and reload"
    else:
        cause = "no request has completed for several seconds"
        step = (
            Advice.from_json(volume) or f"check the disk under the backing of {name}:  dmesg | tail"
        )
    if device:
        give_up = Step(
            f"to give up {device}", f"replctl detach {name} --force", loses="its unwritten data"
        )
        step = Advice(step, Advice(give_up).after("or")) if step else give_up
    why = f"{cause}; waiting here: {', '.join(who)}"
    return with_advice(volume, step) | {
        "waiting_clients": {
            "device": device or None,
            "held": held,
            "retrying": is_retrying,
            "stalled": stalled,
            "unrouted": unrouted,
            "no_primary": no_primary,
            "why": why,
        },
        "why": f"{why}. {volume['why']}" if volume["why"] else why,
    }


def _not_forwarded(volume: VolumeStatus, primary: str) -> tuple[str, Steps]:
    """Return why requests do not reach a node that is known to be primary, and what to run."""
    forwarding = volume["forwarding"]
    assert forwarding is not None
    if not volume["serving"] and (refusal := forwarding["refusal"]) is not None:
        return refusal["why"], Advice.from_json(refusal)
    step = Advice.from_json(volume) or Step(
        command=f"replctl events {volume['name']}", where="both nodes"
    )
    return f"{primary} is primary, but {forwarding['waits_for'] or 'not ready'}", step


def _not_served(volume: VolumeStatus, primary: str | None) -> tuple[str, Steps]:
    """Return why the volume is not served here, and what to run."""
    name, promotable = volume["name"], volume.get("promotable")
    replicas = volume.get("replicas")
    if replicas and replicas["is_follower"] and primary is not None:
        # After a demotion the secondary would take over, and only a switch promotes a follower.
        here = replicas["follower"] or "NODE"
        step = Advice(
            Step(f"use {name} on {primary}", node=primary),
            Step("or", f"replctl switch {name} --to {here}"),
        )
        return f"{primary} is primary", step
    if primary in [peer["name"] for peer in volume["peers"]]:
        return f"{primary} is primary", (
            Advice(
                Step(f"use {name} on {primary}", node=primary),
                Step("or", f"replctl demote {name}", node=primary),
                Step("then here", f"replctl promote {name}"),
            )
        )
    cause = "no node is known to be primary" if primary is None else "it is not served yet"
    is_promotable = promotable is not None and promotable["ok"]
    if is_promotable and not volume["export"].get("pending") and not Advice.from_json(volume):
        return cause, f"replctl promote {name}"
    to_promote = "" if promotable is None else Advice.from_json(promotable)
    return cause, Advice.from_json(volume) or to_promote or f"replctl events {name}"


def _device_waits(record: Record, volume: VolumeStatus) -> bool:
    """Return whether the attachment's device gets no replies."""
    if record.guardian.alive:
        return bool(record.frozen) or not volume["serving"]
    # A kernel nbd device keeps working without its monitor while its connection lasts.
    return not (volume["serving"] and volume["clients"] > 0)


def _clients(count: int, noun: str) -> str:
    return f"{count} {noun}" + ("" if count == 1 else "s")
