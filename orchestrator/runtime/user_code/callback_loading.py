"""Loading of the callbacks that a spec names."""

from __future__ import annotations

from collections.abc import Iterator

from ripieno.orchestrator.runtime.user_code.callback_api import Callback
from ripieno.orchestrator.runtime.user_code.working_directory import isolate_user_code
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.validation_errors import Violation
from ripieno.orchestrator.text_formatting import did_you_mean

HOOKS = tuple(name for name in vars(Callback) if name.startswith("on_"))


class CallbackInvalid(TypeError):
    """A callback cannot be used. The message is the reason, as a clause."""


def load_callback(path: str) -> Callback:
    """Import and instantiate `package.module:Class`. Raises CallbackInvalid; the user's errors pass through."""
    from ripieno.trainers.tasks.class_import_by_name import ImportPathError, import_object

    with isolate_user_code():
        try:
            found = import_object(path)
        except ImportPathError as error:
            raise CallbackInvalid(str(error)) from None
        if not (isinstance(found, type) and issubclass(found, Callback)):
            raise CallbackInvalid("it is not a subclass of ripieno.Callback; derive the class from ripieno.Callback")
        return require_callback(found())


def require_callback(callback: object) -> Callback:
    """Return the object if it is a callback without misspelled hooks. Raises CallbackInvalid."""
    if not isinstance(callback, Callback):
        raise CallbackInvalid(f"{callback!r} is not an instance of ripieno.Callback; pass an instance of a subclass")
    for name in dir(callback):
        if name.startswith("on_") and name not in HOOKS and callable(getattr(callback, name)):
            suggestion = did_you_mean(name, HOOKS)
            raise CallbackInvalid(f"Ripieno never calls {name}(){suggestion} The hooks are {', '.join(HOOKS)}")
    return callback


def check_callbacks(spec: Spec) -> Iterator[Violation]:
    """Yield an error for each callback that cannot be loaded."""
    for number, path in enumerate(spec.callbacks):
        try:
            load_callback(path)
        except Exception as error:  # the user's module may raise anything
            why = str(error) if isinstance(error, CallbackInvalid) else f"{type(error).__name__}: {error}"
            yield Violation((("callbacks", number),), f"callbacks: {path!r} cannot be loaded: {why.rstrip('.')}.")
