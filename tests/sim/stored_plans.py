"""A plan as text, so that it outlives every change to the way in which seeds are drawn."""

from __future__ import annotations

import json
from dataclasses import MISSING, asdict, astuple, fields

from repl.core.model.failover import FailoverPolicy
from repl.core.model.timeouts import Timeouts
from tests.sim.client import Load
from tests.sim.geometry import Geometry
from tests.sim.network import Link
from tests.sim.plan import Plan, Step

_RECORDS = {"geometry": Geometry, "link": Link, "timeouts": Timeouts, "load": Load}


def dumps(plan: Plan) -> str:
    """Return JSON with a line for each field that lacks its default."""
    body = asdict(plan) | {
        "opening": [astuple(step) for step in plan.opening],
        "rounds": [[astuple(step) for step in steps] for steps in plan.rounds],
    }
    lines = [
        f'"{each.name}":{json.dumps(body[each.name], separators=",:")}'
        for each in fields(plan)
        if each.default is MISSING or getattr(plan, each.name) != each.default
    ]
    return "{" + ",\n".join(lines) + "}\n"


def loads(text: str) -> Plan:
    body = {key: _tuples(value) for key, value in json.loads(text).items()}
    body |= {key: kind(**body[key]) for key, kind in _RECORDS.items()}
    body["opening"] = tuple(Step(*step) for step in body["opening"])
    body["rounds"] = tuple(tuple(Step(*step) for step in steps) for steps in body["rounds"])
    if "policies" in body:
        body["policies"] = tuple(FailoverPolicy(**each) for each in body["policies"])
    return Plan(**body)


def _tuples(value: object) -> object:
    return tuple(map(_tuples, value)) if isinstance(value, list) else value
