"""An output folder for each trial of a Hydra application.

Hydra names a run's folder after the current second, so trials that start together would share it. The override is added
here and not to the command, because other programs also take NAME=VALUE arguments and would reject it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any

KEY = "hydra.run.dir"
OPTIONS_WITH_VALUE = (
    *("--cfg", "-c", "--package", "-p", "--info", "-i", "--experimental-rerun"),
    *("--config-path", "-cp", "--config-name", "-cn", "--config-dir", "-cd"),
)


def install(folder: str) -> None:
    """Wrap `hydra.main`. `folder` is in Hydra's override grammar."""
    hydra: Any = sys.modules["hydra"]
    if not callable(original := getattr(hydra, "main", None)):  # another package of that name
        return

    @wraps(original)
    def main(*arguments: Any, **keywords: Any) -> Callable[[Any], Any]:
        decorate = original(*arguments, **keywords)
        return lambda function: _wrap_application(decorate(function), folder)

    hydra.main = main


def _wrap_application(application: Callable[..., Any], folder: str) -> Callable[..., Any]:
    @wraps(application)
    def run(*arguments: Any, **keywords: Any) -> Any:
        if not (arguments or keywords or any(word.lstrip("+").startswith(f"{KEY}=") for word in sys.argv)):
            sys.argv.insert(_find_overrides(sys.argv), f"{KEY}={folder}")
        return application(*arguments, **keywords)

    return run


def _find_overrides(words: list[str]) -> int:
    """Return the index of the first override. Hydra's parser wants all of them in a row."""
    for index in range(1, len(words)):
        if not words[index].startswith("-") and words[index - 1] not in OPTIONS_WITH_VALUE:
            return index
    return len(words)
