"""The values that an objective keeps between trials are named, and caches are not."""

import pickle
import tracemalloc

import pytest

from ripieno.orchestrator.search.trials.kept_state import KeptState
from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes
from ripieno.orchestrator.search.trials.objective_state import ObjectiveState

IMPORTS = "import argparse, collections, functools, logging, random\nimport numpy as np, torch\n"
CONFIG = {"x": 0.25}

STATEFUL = {
    "low": "low = 9.0\ndef f(c):\n global low\n low = min(low, c['x'] ** 2)",
    "top": "top = None\ndef f(c):\n global top\n if top is None or top[0] < 1: top = (c['x'] ** 2, object())",
    "model": "model = None\ndef f(c):\n global model\n model = object()",
    "losses": "losses = []\ndef note(): losses.append(1)\ndef f(c): [note() for _ in 'a']",
    "models": "models = {}\ndef f(c): models[c['x']] = object()",
    "log['a'][0]": "log = {'a': [9.0]}\ndef f(c): log['a'][0] = 1.5",
    "calls": "def make():\n calls = 0\n def f(c):\n  nonlocal calls\n  calls += 1\n return f\nf = make()",
    "A.low": "class A:\n def __init__(s): s.low = 9\n def __call__(s, c): s.low = 1\nf = A()",
    "B.calls": "class B:\n calls = 0\n def run(s, c): B.calls += 1\nf = B().run",
    "C.low": "class C:\n __slots__ = ('low',)\n def __call__(s, c): s.low = 1\nf = C()\nf.low = 9",
    "f.calls": "def f(c): f.calls += 1\nf.calls = 0",
    "seen": "def f(c, seen=set()): seen.add(1)",
    "rows": "def g(rows, c): rows.append(1)\nf = functools.partial(g, collections.deque())",
    "scores": "scores = np.zeros(100)\ndef f(c): scores[7] = 1",
    "net": "net = torch.nn.BatchNorm1d(1)\ndef f(c): net(torch.randn(4, 1))",
}
STATELESS = [
    "net = torch.nn.BatchNorm1d(1).eval()\ndef f(c): net(torch.randn(4, 1))",
    "data = None\ndef f(c):\n global data\n if data is None: data = (np.ones(9), np.ones(9))",
    "loaded = {}\ndef f(c):\n if c['x'] not in loaded: loaded[c['x']] = np.ones(9)",
    "_cache = {}\ndef f(c): _cache[1] = 0.5",
    "ready = False\ndef f(c):\n global ready\n if not ready: ready = True",
    "args = argparse.Namespace(x=1.0)\noptions = {'n': 1}\ndef f(c):\n args.x = c['x']\n options.update(c)",
    "log, rng = logging.getLogger(), random.Random(0)\ndef f(c): log.debug(rng.random())",
    "class A:\n def __call__(s, c): s.model = object()\n @property\n def p(s): raise SystemExit(s.p)\nf = A()",
    "loop = [float('nan')]\nloop.append(loop)\ndef f(c): return len(loop)",
]


def define(source):
    script = {"__name__": "__main__"}
    exec(IMPORTS + source, script)
    return script["f"]


@pytest.mark.parametrize("is_pickled", [False, True])
@pytest.mark.parametrize(("name", "source"), [*STATEFUL.items(), *(("", source) for source in STATELESS)])
def test_exactly_the_kept_value_is_named(name, source, is_pickled):
    objective = pickle.loads(dump_bytes(define(source))) if is_pickled else define(source)
    state = ObjectiveState(objective)
    assert not state.list_changes(CONFIG)
    objective(CONFIG)
    assert state.list_changes(CONFIG) == ([name] if name else [])


def test_large_data_is_not_copied_and_hides_no_variable():
    data = "x = np.zeros((4000, 4000)).T\nrows = [[[n] * 40 for n in range(40)] for _ in range(400)]\n"
    objective = define(f"{data}box = argparse.Namespace(n=0)\ndef f(c): box.n += len(x) + len(rows)")
    tracemalloc.start()
    try:
        state = ObjectiveState(objective)
        objective(CONFIG)
        assert state.list_changes(CONFIG) == ["box.n"]
        assert tracemalloc.get_traced_memory()[1] < 20_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("name", "source"), STATEFUL.items())
def test_the_kept_value_reaches_a_copy_of_the_objective(name, source, tmp_path):
    pickled = dump_bytes(define(source))
    first, second = pickle.loads(pickled), define(source)
    state, watcher = KeptState(first, is_optuna=True), ObjectiveState(second)
    first(CONFIG)
    assert state.save(tmp_path / "state", CONFIG)
    assert not state.save(tmp_path / "state", CONFIG)
    KeptState(second, is_optuna=True).restore(tmp_path / "state")
    assert watcher.list_changes(CONFIG) == [name]


@pytest.mark.parametrize(
    ("source", "tracks_best"),
    [
        ("best = 0\ndef f(c):\n global best\n best = max(best, c['x'])", True),
        ("low = float('inf')\ndef f(c):\n global low\n low = min(low, c['x'])", True),
        ("log = {'low': 9.0}\ndef f(c):\n if c['x'] ** 2 < log['low']: log['low'] = c['x'] ** 2", True),
        ("losses = [9.0]\ndef f(c):\n if c['x'] < min(losses): losses.append(c['x'] ** 2)", True),
        ("steps = 0\ndef f(c):\n global steps\n while steps < 5: steps += 1", False),
        ("x = np.ones(9)\ndef f(c):\n x[:] *= c['x']\n return c['x'] < 1", False),
    ],
)
def test_a_function_of_a_configuration_has_state_only_if_it_tracks_a_best_score(source, tracks_best):
    state = KeptState(objective := define(source), is_optuna=False)
    objective(CONFIG)
    assert bool(state.find_refusal(CONFIG)) == tracks_best
