"""The sentences and the advice for the codes and reasons, one module for each subject.

`subjects` lists the modules. Each has up to two tables:

- `TEMPLATES` words each `Reason` that the core gives (see `reasons`). An event's default reason is
  named like its code.
- `CODES` declares each stable code, with its meanings and its remedy.

Some templates are sent to the peer or stored in a record. A peer of another release shows them as
they come, and their lengths steer the simulator, so a change of one changes its traces.
"""

from typing import Literal, NamedTuple

from repl.messages.steps import Step

Severity = Literal["info", "warning", "error"]


class StepsOf(NamedTuple):
    """In a `Template`: the steps of the reason or the advice in a field, or of a list of them."""

    field: str
    #: These are put before the words of its first step.
    words: str = ""
    #: The machine of those of its steps that name none.
    node: str = ""
    #: What its first step loses.
    loses: str = ""


class Template:
    """A reason's sentence and its steps. Each of their texts is a format string over its fields.

    A step that is only words with a colon at their end, such as "otherwise:", begins the next one.
    """

    def __init__(self, why: str, *steps: Step | StepsOf | str) -> None:
        self.why = why
        self.steps = tuple(Step.of(each) if isinstance(each, str) else each for each in steps)

    @classmethod
    def of(cls, given: "Template | str") -> "Template":
        """Return the template for the short form "WHY → STEP". Either half may be missing."""
        if isinstance(given, Template):
            return given
        why, _, step = given.partition("→ ")
        return cls(why.rstrip(), step) if step else cls(why)


class Code(NamedTuple):
    """A stable code. It has a meaning for each way in which it is used, and one remedy."""

    error: str = ""
    event: tuple[Severity, str] | None = None
    #: As a reason why a failover would not work now.
    blocker: str = ""
    #: If it occurs only in the status.
    problem: str = ""
    #: What an operator does: sentences, or a template whose steps say it. An event of the
    #: severity "info" needs none.
    remedy: str | Template = ""


NOTHING = "Nothing needs to be done."

AGAIN = "try again in a moment"
STATUS = "replctl status {volume}"
WAIT_IN_SYNC = "replctl wait {volume} --for in-sync"
DISCARD = "replctl volume adopt {volume} --discard"
LOSE_DATA = "replctl promote {volume} --lose-data {volume}"
HALF_COPIED_LOSS = "writes, and files may be damaged"

BRING_PEER = Step("bring {peer} back", node="{peer}")
START_PEER = Step("start {peer}", node="{peer}")
START_REPLD = Step("start repld on {peer}", node="{peer}")
RUN_ON_PRIMARY = Step("run the command on the primary", where="the primary")
UPGRADE_PEER = (Step("upgrade {peer}", node="{peer}"), Step("then repeat the command"))


def peer_status(words: str = "") -> Step:
    """Return the step that shows the peer's status."""
    return Step(words, STATUS, node="{peer}")
