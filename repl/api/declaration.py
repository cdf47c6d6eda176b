"""How a command is declared, and the check of a request's body against its declaration."""

from __future__ import annotations

import enum
import json
from collections.abc import Mapping
from typing import (
    Any,
    ClassVar,
    Final,
    NamedTuple,
    Self,
    dataclass_transform,
    get_args,
    get_type_hints,
)

from repl.messages.errors import UsageError
from repl.system.typed_json import LENIENT, JsonReader, Mismatch

#: The route of a command that names no other. NAME is the volume.
VERB_ROUTE: Final = "POST /v1/volumes/NAME/VERB"
#: Every declared command, by its verb. `repl.api.commands` fills it.
DECLARED: Final[dict[str, type[Command]]] = {}
#: The handlers check the ranges of numbers, because they can word the refusal better.
_BODY_READER: Final = JsonReader(takes_any_integer=True)
#: No argument needs more. A handler could not even turn a far wider number into a float.
INTEGER_BITS_MAX: Final = 64


class Process(enum.Flag):
    """The processes that have a handler for a command. The supervisor's runs first."""

    SUPERVISOR = enum.auto()
    WORKER = enum.auto()


class Names(enum.Enum):
    """Marks an argument that names a node. The supervisor refuses any other name."""

    PEER = enum.auto()
    #: A peer or this node.
    NODE = enum.auto()
    #: A peer, or a member that was removed from the configuration and may still be primary.
    MEMBER = enum.auto()


@dataclass_transform(kw_only_default=True, frozen_default=True)
class _Fields:
    """Like a dataclass to mypy. But `vars` returns only the fields that were given.

    So an older daemon is not sent an argument that the caller did not use, which it would refuse.
    """

    def __init__(self, **given: Any) -> None:
        vars(self).update(given)


class Command(_Fields):
    """A subclass declares a command, and its instances are requests.

    An argument is a field of the form `name: Annotated[type, "meaning"] = default`. The API does
    not accept a field without a meaning, which only the daemon sets.
    """

    verb: ClassVar[str]
    route: ClassVar[str]
    result: ClassVar[list[str]]
    runs_in: ClassVar[Process]
    timeout_s: ClassVar[float]
    needs_caller: ClassVar[bool]
    is_local: ClassVar[bool]
    #: By argument: its key in a call to the volume's peer, if that is not its name.
    peer_keys: ClassVar[Mapping[str, str]] = {}

    #: The caller, such as "uid 0". The server takes it from the socket's credentials.
    by: str = ""
    #: The text of a `Binding`, if the caller has sent one.
    meant: str = ""

    def __init_subclass__(
        cls,
        verb: str = "",
        route: str = VERB_ROUTE,
        result: str = "reason volume",
        runs_in: Process = Process.WORKER,
        timeout_s: float = 10,
        needs_caller: bool = False,
        is_local: bool = False,
    ) -> None:
        """Declare a command. docs/development/adding-a-command.md explains the keywords."""
        cls.verb, cls.route, cls.result = verb, route.replace("VERB", verb), result.split()
        cls.runs_in, cls.timeout_s, cls.needs_caller = runs_in, timeout_s, needs_caller
        cls.is_local = is_local
        assert verb not in DECLARED, f"{verb} is declared twice"
        if verb:
            DECLARED[verb] = cls

    @property
    def operator(self) -> str:
        """The caller, as the subject of a sentence."""
        return self.by or "an operator"

    def to_peer(self) -> dict[str, Any]:
        """Return the arguments for a call to the volume's peer.

        They include the defaults, because release 0.3 reads a missing text as "None".
        """
        names = arguments_of(type(self))
        arguments = {self.peer_keys.get(name, name): getattr(self, name) for name in names}
        return arguments | {"meant": self.meant} if self.meant else arguments

    @classmethod
    def from_peer(cls, args: dict[str, Any]) -> Self:
        """Invert `to_peer` of any release. An unknown or unusable argument is ignored."""
        types = {name: argument.kind for name, argument in arguments_of(cls).items()}
        types["meant"] = str
        given = {
            name: args[key] for name in types if (key := cls.peer_keys.get(name, name)) in args
        }
        return cls(**LENIENT.read_fields(types, given, cls.verb))


class PeerCommand(Command):
    """A subclass declares a command that only a volume's peer gives, over the volume's connection.

    It stays out of `DECLARED`, so neither the control API nor a third node can give it.
    """

    def __init_subclass__(cls, verb: str, result: str = "") -> None:
        super().__init_subclass__(route="", result=result, runs_in=Process.SUPERVISOR)
        cls.verb = verb


class Argument(NamedTuple):
    """A field of a request's body."""

    kind: Any
    default: Any
    meaning: str
    names: Names | None = None


def arguments_of(command: type[Command]) -> dict[str, Argument]:
    """Return the arguments that the API accepts for a command."""
    return {
        name: Argument(get_args(hint)[0], getattr(command, name), *hint.__metadata__)
        for name, hint in get_type_hints(command, include_extras=True).items()
        if hasattr(hint, "__metadata__")
    }


def parse_body(command: type[Command], body: bytes) -> dict[str, Any]:
    """Return the arguments of a command, with defaults filled in. Raises UsageError.

    An empty body means `{}`. An unknown key is an error and is never ignored, because the caller
    may have relied on it to make the command safe.
    """
    verb, arguments = command.verb, arguments_of(command)
    try:
        given = json.loads(body) if body.strip() else {}
    except RecursionError as error:
        raise _usage(verb, "the body is not JSON: it is nested too deep") from error
    except ValueError as error:
        raise _usage(verb, f"the body is not JSON: {error}") from error
    if not isinstance(given, dict):
        raise _usage(verb, "the body is not a JSON object")
    for key, value in given.items():
        if key not in arguments:
            allowed = ", ".join(arguments) or "none"
            raise _usage(verb, f"unknown key {key!r}; the keys of {verb} are: {allowed}")
        expected = arguments[key]
        try:
            _BODY_READER.read(expected.kind, value, key)
        except Mismatch:
            raise _usage(verb, f"{key} is {expected.meaning}, not {json.dumps(value)}") from None
        if isinstance(value, int) and value.bit_length() > INTEGER_BITS_MAX:
            why = f"{key} is {expected.meaning}, and must fit into {INTEGER_BITS_MAX} bits"
            raise _usage(verb, why)
        # JSON can express a lone surrogate. UTF-8, which the worker and the log need, cannot.
        if isinstance(value, str) and any(0xD800 <= ord(letter) < 0xE000 for letter in value):
            raise _usage(verb, f"{key} contains a lone surrogate: {json.dumps(value)}")
    return {key: given.get(key, expected.default) for key, expected in arguments.items()}


def _usage(verb: str, why: str) -> UsageError:
    return UsageError(f"{verb}: the request cannot be used", why, f"replctl {verb} --help")
