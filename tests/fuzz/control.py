"""Fuzz target: bodies of requests to the control socket.

Claims: a body is taken or refused with a sentence, whatever it is; what is taken has exactly the
verb's fields with their types, and can be passed on to the worker; a refusal can be shown.
"""

from __future__ import annotations

import json
from typing import Final, get_args

from repl.api.commands import COMMANDS
from repl.api.declaration import arguments_of, parse_body
from repl.messages.errors import UsageError
from repl.node.http.server import BODY_BYTES_MAX
from repl.node.ipc import encode
from tests.fuzz.grammar import Grammar
from tests.fuzz.inputs import claim, parted

VERBS: Final = [each for each in COMMANDS.values() if each.route.startswith("POST")]


def run(data: bytes) -> None:
    """One input: which verb, and its body."""
    choices, body = parted(data)
    command = VERBS[choices.number(0, len(VERBS))]
    # The server reads no longer bodies; deep ones are short.
    body = (body * (1, 1, 200, 4000)[choices.number(1, 4)])[:BODY_BYTES_MAX]
    try:
        arguments = parse_body(command, body)
    except UsageError as error:
        shown = error.to_json()
        claim(all(shown[key] for key in ("code", "what", "why", "next")), f"{shown}")
        json.dumps(shown).encode()
        str(error).encode()
        return
    fields = arguments_of(command)
    claim(arguments.keys() == fields.keys(), f"{arguments}")
    for key, value in arguments.items():
        good = type(value) in (get_args(fields[key].kind) or [fields[key].kind])
        claim(good, f"{key}: {value!r}")
    message = encode({"kind": "request", "id": 1, "verb": command.verb, "args": arguments})
    claim(json.loads(message)["args"] == arguments, "it does not arrive as it was sent")


def split(stream: bytes) -> list[bytes]:
    """Tokens of JSON, roughly."""
    found, word = [], b""
    for place in range(len(stream)):
        byte = stream[place : place + 1]
        if byte in b'{}[],:"':
            found += [word, byte]
            word = b""
        else:
            word += byte
    return [each for each in (*found, word) if each]


_WORDS: Final = (
    *("{", "}", "[", "]", ",", ":", '"', "true", "false", "null", "0", "-1", "1e999", "NaN"),
    *("1" * 30, "\\ud800", "\\u0000", "é", "\x00", " ", '{"a":', "[" * 50, "0.5"),
    *{f'"{name}"' for verb in VERBS for name in arguments_of(verb)},
    *('"beta"', '{"peer":"beta"}', '{"peer_dead":"beta","lose_data":true}'),
)
GRAMMAR = Grammar(split, tuple(word.encode() for word in _WORDS))


def grammar() -> Grammar:
    return GRAMMAR


def seeds() -> list[bytes]:
    """A good body for each verb, and nothing."""
    found = []
    for number, verb in enumerate(VERBS):
        body = {key: field.default for key, field in arguments_of(verb).items()}
        found.append(bytes([number]) + bytes(7) + json.dumps(body).encode())
    return [*found, b""]
