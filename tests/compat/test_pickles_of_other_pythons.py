"""A function that Python 3.11 has pickled, as earlier releases stored objectives and tasks, is never executed."""

import zlib
from base64 import b64decode

import pytest

from ripieno._shared.pickled_code import has_foreign_code
from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes, load_bytes
from ripieno.orchestrator.search.tune.result_unpickling import load_with_stand_ins

EARLIER = """
eJx1kj1PG0EQhvdsA07Cl0AKipJQEAnZsrBSUYEblye5MGnRaL23ti9e3xp2N4kRltxAFGm7DEqbMiUFBT8D/g0ls0dIcMFeM7szeuZ9Z246dyEK
LD8TrPiSSU8kxkX/Qnc+S2HTLxL9hlDaJaNUDJSsP4nRL8OQDyR0XUalOsOfWOkX/RJ0XKpsmoEdjyQ9+nJTJ/JTuJxhGytxFDP6orgUrzc3L6Jf
LIl+RKcsKbxhj+dkjrE0OmDY8iWljUEffcPvWPXzQmfdtEckv7yXjDM+TMWOIH4DZ1UHafU9pQVXplH/n4lLzdd3U/Z798/u5fb1+lXttrZ/s9W4
edvAJkM/3+XC6mPiVy2JDVN5BTDiYsB7EoD0lAGoa4hDOORkFNC1WmR99WEgcjiyYxBSKXJfbRMroCi/9m9WYKQ1ltswn/6HSejTfzdjYBHgyHH1
2OpZP34FgGeZJhhxDdVOwmZg8DWRXe6UNblqws3cX5J0nTgV4P33foHSWuQZsktbNu44TxWpMjf1105cCDuk6W/Ak38BjOs84AweYkD0lO6Q0lyO
O8fz9kdXvwcVWurX
"""
"""The size 3, and an objective with a free variable."""


@pytest.mark.parametrize("load", [load_bytes, load_with_stand_ins])
def test_the_data_loads_and_the_function_says_why_it_cannot_run(load):
    stored = zlib.decompress(b64decode(EARLIER))
    loaded = load(stored)
    assert (loaded["size"], has_foreign_code(stored)) == (3, True)
    with pytest.raises(RuntimeError, match="another version of Python"):
        loaded["objective"]({"x": 1})


def test_every_kind_of_function_of_this_python_is_executed():
    factor = 2

    def with_cell(x):
        return (lambda: x)()

    def generator(x):
        yield x

    functions = [lambda x: x, lambda x: x * factor, with_cell, lambda x: next(generator(x))]
    assert not any(has_foreign_code(dump_bytes(function)) for function in [*functions, generator])
    assert [function(3) for function in load_bytes(dump_bytes(functions))] == [3, 6, 3, 3]
