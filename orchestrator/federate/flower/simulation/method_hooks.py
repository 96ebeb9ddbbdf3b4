"""Hooks around the methods of a class and of all its subclasses."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection, Mapping
from functools import wraps
from threading import current_thread, main_thread
from typing import Any, NamedTuple


class Call(NamedTuple):
    """A call that has not been made yet. `caller` is the name of the calling module."""

    name: str
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]
    caller: str

    def run(self) -> Any:
        return self.function(*self.args, **self.kwargs)

    def bind(self) -> Mapping[str, Any]:
        """Return the arguments by name, with their defaults."""
        try:
            bound = inspect.signature(self.function).bind(*self.args, **self.kwargs)
        except TypeError:  # a decorator may supply arguments
            return self.kwargs
        bound.apply_defaults()
        return {**bound.arguments, **self.kwargs}


def hook_function(name: str, function: Callable[..., Any], hook: Callable[[Call], Any]) -> Callable[..., Any]:
    """Return a function whose calls on the main thread are made by `hook`."""

    @wraps(function)
    def call_hook(*args: Any, **kwargs: Any) -> Any:
        if current_thread() is not main_thread():
            return function(*args, **kwargs)
        return hook(Call(name, function, args, kwargs, sys._getframe(1).f_globals.get("__name__", "")))

    return call_hook


class MethodHooks:
    """Has `hook` make the calls of these methods for the rest of the process's life, also in later subclasses.

    The instances stay as they are, so a project can copy and pickle them.
    """

    def __init__(self, base: Any, names: Collection[str], hook: Callable[[Call], Any]) -> None:
        self._base = base
        self._names = names
        self._hook = hook
        self._hooked: set[Callable[..., Any]] = set()

        def init_subclass(subclass: Any, /, **kwargs: Any) -> None:
            super(base, subclass).__init_subclass__(**kwargs)
            self._hook_class(subclass)

        base.__init_subclass__ = classmethod(init_subclass)
        self.refresh()

    def refresh(self) -> None:
        """Also hook the methods that were assigned to a class after its definition."""
        self._hook_class(self._base)

    def _hook_class(self, kind: Any) -> None:
        for owner in kind.__mro__:  # includes mixins
            for name in self._names:
                method = vars(owner).get(name)
                if inspect.isfunction(method) and method not in self._hooked:
                    hooked = hook_function(name, method, self._dispatch)
                    self._hooked.add(hooked)
                    setattr(owner, name, hooked)
        for subclass in kind.__subclasses__():
            self._hook_class(subclass)

    def _dispatch(self, call: Call) -> Any:
        return self._hook(call) if call.args and isinstance(call.args[0], self._base) else call.run()
