"""A template as one text, for the checks that read all templates."""

from repl.messages.steps import Advice, Step
from repl.messages.wording import StepsOf


def advice_text_of(template):
    """Return its steps with their fields. Those of a nested reason appear as `{FIELD:steps}`."""
    return str(Advice(*map(_as_step, template.steps)))


def text_of(template):
    return f"{template.why} {advice_text_of(template)}"


def _as_step(step):
    if isinstance(step, StepsOf):
        return Step(step.words, f"{{{step.field}:steps}}", step.node, loses=step.loses)
    return step
