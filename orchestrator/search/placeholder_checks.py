"""Checks of a searched command's placeholders against the values of the space."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping, Sequence

from ripieno.orchestrator.engine.spaces.search_space import Choice, Space
from ripieno.orchestrator.engine.spaces.space_parsing import walk_parameters
from ripieno.orchestrator.scripts.launch.arguments import format_value, split_value
from ripieno.orchestrator.scripts.launch.placeholders import (
    BUILT_IN,
    PLACEHOLDER,
    Placeholder,
    Quoting,
    find_placeholders,
    find_script,
)
from ripieno.orchestrator.spec.validation_errors import Violation, reject

SHELL_SYNTAX = {
    Quoting.UNQUOTED: re.compile(r"""[\s'"\\$`*?\[;&|<>(){]|^[~#]"""),
    Quoting.SINGLE: re.compile(r"'"),
    Quoting.DOUBLE: re.compile(r"""["$`]|\\[\\\n]|\\$"""),
    Quoting.DOCUMENT: re.compile(r"[$`]|\\[\\\n]|\\$"),
}
"""By quoting, what a shell would interpret in a value that is pasted into its script."""

BEYOND_SPLITTING = re.compile(r"[$`*?\[;&|<>(){\n]|(?<!\S)[~#]")
"""Shell syntax that does more than separate and quote words."""


def validate_word_placeholders(command: Sequence[str], space: Space) -> Iterator[Violation]:
    """Reject each `{NAME:words}` that cannot become several arguments."""
    choices = _list_choices(space)
    for index, placeholder in _walk_placeholders(command):
        if placeholder.form != "words" or placeholder.name not in choices:
            continue
        keys = ("search", "command", index)
        is_whole = placeholder.end - placeholder.start == len(command[index])
        if not (placeholder.quoting is Quoting.UNQUOTED or (placeholder.quoting is Quoting.ARGUMENT and is_whole)):
            why = f"has {{{placeholder.name}:words}} inside one word. Make it an argument of its own, without quotes."
            yield reject(keys, why)
        try:
            for text in choices[placeholder.name]:
                split_value(placeholder, text)
        except ValueError as error:
            yield reject(keys, f"is invalid, because {error}. Correct that value in search.space.")


def warn_of_changed_placeholders(command: Sequence[str], space: Space) -> None:
    """Warn of each `{NAME}` that release 0.1.0 filled in differently, and name a spelling for either meaning."""
    choices = _list_choices(space)
    messages = []
    for index, placeholder in _walk_placeholders(command):
        if placeholder.form:
            continue
        if placeholder.name in choices:
            messages.append(_explain_pasting(placeholder, choices[placeholder.name]))
        elif placeholder.name in BUILT_IN and not PLACEHOLDER.fullmatch(command[index].rpartition("=")[2]):
            messages.append(_explain_built_in(placeholder.name))  # that release rejected it as a whole value
    for message in dict.fromkeys(filter(None, messages)):
        logging.getLogger("ripieno").warning("warning: in search.command, %s", message)


def _walk_placeholders(command: Sequence[str]) -> Iterator[tuple[int, Placeholder]]:
    script = find_script(command)
    for index, argument in enumerate(command):
        for placeholder in find_placeholders(argument, is_script=index == script):
            yield index, placeholder


def _list_choices(space: Space) -> Mapping[str, Sequence[str]]:
    """Return the texts of each parameter's choices. A range has none, and its numbers need no quoting."""
    choices: dict[str, list[str]] = {}
    for _, parameter in walk_parameters(space):
        options = parameter.domain.options if isinstance(parameter.domain, Choice) else ()
        choices.setdefault(parameter.name, []).extend(format_value(option.value) for option in options)
    return choices


def _explain_built_in(name: str) -> str:
    return (
        f"{{{name}}} is replaced by the trial's {name}, whereas Ripieno 0.1.0 left it as it was. Write "
        f"{{{name}:literal}} to pass the characters {{{name}}}, or {{{name}:text}} for the value without this warning."
    )


def _explain_pasting(placeholder: Placeholder, texts: Sequence[str]) -> str:
    """Describe how pasting one of these values into the script differs from passing it as text; "" if it does not."""
    syntax = SHELL_SYNTAX.get(placeholder.quoting)
    differing = [text for text in texts if syntax and syntax.search(text)]
    if not differing:
        return ""
    name = placeholder.name
    interpreted = [
        text for text in differing if placeholder.quoting is not Quoting.UNQUOTED or BEYOND_SPLITTING.search(text)
    ]
    if interpreted:
        example = interpreted[0]
        before = "had the shell interpret it"
        spelling = f'Write eval "COMMAND {{{name}:text}}" for that'
    else:
        example = differing[0]
        before = "split it into words"
        spelling = f"Write {{{name}:words}} for that"
    return (
        f"{{{name}}} passes {example!r} as one piece of text, whereas Ripieno 0.1.0 {before}. {spelling}, or "
        f"{{{name}:text}} to keep the text without this warning."
    )
