"""A command's arguments, with values for its placeholders and a trial's other hyperparameters."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import Any

PLACEHOLDER = re.compile(r"\{(\+{0,2}[A-Za-z_][\w./@-]*)\}")
BUILT_IN = ("checkpoint_dir", "seed")
"""Placeholders that every command may use. A hyperparameter of the same name replaces one."""

SHELLS = ("sh", "bash", "dash", "zsh", "ksh", "ash")
READS_ARGUMENTS = re.compile(r"\$\{?[@*]|(?<!print )\$\{?[0-9]")  # awk's fields are not the script's arguments
PLAIN_WORD = re.compile(r"[\w./+-]+")
_HYDRA_STRING = re.compile(r"(?!(true|false|null|inf|nan)$)[a-z_/][\w./+-]*", re.ASCII | re.IGNORECASE)
_SCRIPT_TOKEN = re.compile(
    rf"""(?<!<)<<-? *(?:[A-Za-z_\\]\w*|'\w+'|"\w+")|\$\{{\w*|\$\(|\\[^{{]|['"()]|(?<!\S)#|\n|{PLACEHOLDER.pattern}""",
    re.DOTALL,
)


def build_arguments(
    command: Sequence[str],
    config: Mapping[str, Any],
    names: Collection[str],
    style: str = "options",
    built_in: Mapping[str, str] = {},
) -> list[str]:
    """Replace each {NAME} in a command by its value, and append the other hyperparameters. Other braces stay.

    Args:
        names: All parameters of the space. An argument that names one which `config` lacks is left out.
        style: See `search.argument_style`. "verbatim" is for searches of behavior 2, which know no scripts.
    """
    texts = {name: text for name, text in built_in.items() if name not in names and style != "verbatim"}
    texts |= {name: _format_value(value) for name, value in config.items()}
    script, placed, arguments = None if style == "verbatim" else find_script(command), list_placeholders(command), []
    for index, argument in enumerate(command):
        if index == script:
            arguments.append(_fill_script(argument, texts, names))
        elif all(name in texts or name not in names for name in PLACEHOLDER.findall(argument)):
            arguments.append(PLACEHOLDER.sub(lambda match: texts.get(match[1], match[0]), argument))
    appended = [word for name in config if name not in placed for word in _format_option(name, config[name], style)]
    if appended and script == len(command) - 1 and not re.search(r"\$\{?0", command[-1]):
        arguments.append("sh")  # the shell takes the first argument after its script as $0
    return [*arguments, *appended]


def find_script(command: Sequence[str]) -> int | None:
    """Return the index of the script in a command such as `env A=1 bash -e -o pipefail -c SCRIPT`."""
    shell = next((index for index, word in enumerate(command) if PurePath(word).name in SHELLS), len(command))
    has_script = False
    for index in range(shell + 1, len(command)):
        if re.fullmatch(r"[-+][\w-]+", command[index]):
            has_script |= bool(re.fullmatch(r"-\w*c\w*", command[index]))
        elif not re.fullmatch(r"[-+]\w*[oO]", command[index - 1]):
            return index if has_script else None
    return None


def list_placeholders(command: Sequence[str]) -> set[str]:
    """Return the names in braces, except a script's own ${VARIABLE}."""
    script = find_script(command)
    found = ((_SCRIPT_TOKEN if index == script else PLACEHOLDER).findall(word) for index, word in enumerate(command))
    return set().union(*found) - {""}


def _format_value(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _format_option(name: str, value: Any, style: str) -> Iterator[str]:
    if style == "hydra" or name.startswith("+") or "/" in name:
        yield f"{name}={_format_for_hydra(value)}"
    elif style != "flags" or not isinstance(value, bool):
        yield f"--{name}={_format_value(value)}"
    elif value:
        yield f"--{name}"


def _format_for_hydra(value: Any) -> str:
    """Format a value in Hydra's override grammar, in which a bare comma means a sweep and keys have no quotes."""
    if isinstance(value, Mapping):
        return "{" + ",".join(f"{key}:{_format_for_hydra(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return f"[{','.join(map(_format_for_hydra, value))}]"
    if isinstance(value, str) and not _HYDRA_STRING.fullmatch(value):
        return "'" + re.sub(r"(\\+)(?='|\Z)", r"\1\1", value).replace("'", r"\'") + "'"
    return _format_value(value)


def _fill_script(script: str, texts: Mapping[str, str], names: Collection[str]) -> str:
    """Fill in a script. A value that is not a plain word goes into a variable, so the shell never parses it."""
    assignments: list[str] = []
    opened = [""]  # the quotes, parentheses and comment that enclose the current position
    documents: list[tuple[range, bool]] = []  # the body of each here-document, and whether the shell expands it

    def replace(match: re.Match[str]) -> str:
        token, name, inside = match[0], match[1], opened[-1]
        expands = next((expands for body, expands in documents if match.start() in body), None)
        if name in texts:
            if expands is False and "\n" in texts[name]:
                raise ValueError(f"{{{name}}} has a line break, so it cannot be placed in a quoted here-document")
            if not texts[name] or PLAIN_WORD.fullmatch(texts[name]) or expands is False:
                return texts[name]
            assignments.append(f"ripieno_{len(assignments) + 1}={shlex.quote(texts[name])}; ")
            variable = f"${{ripieno_{len(assignments)}}}"
            return variable if inside == '"' or expands else f"'\"{variable}\"'" if inside == "'" else f'"{variable}"'
        if name or expands is not None:
            return "" if name in names else token
        if token.startswith("<<") and inside in ("", "("):
            word = token.strip("<- \\'\"")
            if body := re.compile(rf"\n(.*?)^\t*{word}$", re.DOTALL | re.MULTILINE).search(script, match.end()):
                documents.append((range(*body.span(1)), token.lstrip("<- ") == word))
        if inside + token in ("''", "'\\'", '""', "()", "#\n"):
            opened.pop()
        elif (inside in ("", "(") and token in ("'", '"', "(", "$(", "#")) or inside + token == '"$(':
            opened.append(token[-1])
        return token

    filled = _SCRIPT_TOKEN.sub(replace, script)
    return "".join(assignments) + filled
