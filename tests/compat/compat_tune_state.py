"""The stored experiments of `ripieno.tune` whose later trials depend on the state of the searcher and the scheduler.

While the file `pace` exists, the third trial waits after two steps.
"""

from pathlib import Path

from compat_tune import STEPS, descend
from ray.tune.schedulers import ASHAScheduler
from ray.tune.search import Searcher

from ripieno import tune

RATES = [0.1, 0.2, 0.4, 0.15, 0.5]
"""The scheduler stops the fourth trial after one step, but only if it remembers the first three."""


class Remembering(Searcher):
    """Suggests the rates in order, each with the sum of the earlier trials' last losses."""

    def __init__(self) -> None:
        super().__init__(metric="loss", mode="min")
        self.project = str(Path.cwd())
        self.suggested = 0
        self.losses: list[float] = []

    def suggest(self, trial_id: str) -> dict:
        self.suggested += 1
        return {"lr": RATES[self.suggested - 1], "earlier_loss": sum(self.losses), "project": self.project}

    def on_trial_complete(self, trial_id: str, result: dict | None = None, error: bool = False) -> None:
        self.losses.append(result["loss"])


def fit(name: str) -> None:
    settings = tune.TuneConfig(
        metric="loss",
        mode="min",
        search_alg=Remembering(),
        scheduler=ASHAScheduler(max_t=STEPS, reduction_factor=2),
        num_samples=len(RATES),
        max_concurrent_trials=1,
    )
    run_config = tune.RunConfig(name=name, storage_path=str(Path("tune").absolute()))
    tune.Tuner(descend, tune_config=settings, run_config=run_config).fit()
