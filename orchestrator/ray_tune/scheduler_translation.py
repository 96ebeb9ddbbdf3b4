"""Tune's schedulers as methods of a search. Their settings have no public names."""

from __future__ import annotations

from math import ceil, inf
from typing import Any, NoReturn

from ray.tune import schedulers

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.ray_tune.experiment import TIME_TOTAL, Schedule

LONGEST = 1e6  # the limit of search.epochs
MAX_BRACKETS = 20


def refuse(setting: str, fix: str = "Remove it") -> NoReturn:
    raise BadInput(f"ripieno.tune does not support {setting}. {fix}, or run the script with ray.tune.")


def translate_scheduler(scheduler: Any, trials: int) -> tuple[Schedule, dict[str, Any]]:
    """Return what trials apply themselves, and the keys of the `search` section. Raises BadInput."""
    if scheduler is None or type(scheduler) is schedulers.FIFOScheduler:
        return Schedule(), {"method": "random"}
    if type(scheduler) is schedulers.AsyncHyperBandScheduler:
        return _translate_asha(scheduler)
    if type(scheduler) is schedulers.HyperBandScheduler:
        return _translate_hyperband(scheduler)
    if type(scheduler) is schedulers.MedianStoppingRule:
        return _translate_median(scheduler)
    if type(scheduler) is schedulers.PopulationBasedTraining:
        return _translate_pbt(scheduler, trials)
    refuse(
        f"the scheduler {type(scheduler).__name__}",
        "Use ASHAScheduler, HyperBandScheduler, MedianStoppingRule or PopulationBasedTraining",
    )


def _require_defaults(scheduler: Any, **defaults: object) -> None:
    for name, default in defaults.items():
        if (value := getattr(scheduler, f"_{name}")) != default:
            refuse(f"{type(scheduler).__name__}({name}={value!r})")


def _limit_length(last: float) -> dict[str, float]:
    return {"epochs": last} if last <= LONGEST else {}


def _translate_asha(scheduler: Any) -> tuple[Schedule, dict[str, Any]]:
    _require_defaults(scheduler, stop_last_trials=True)
    if len(scheduler._brackets) > 1:
        refuse(f"ASHAScheduler(brackets={len(scheduler._brackets)})", "Use HyperBandScheduler")
    first = scheduler._brackets[0]._rungs[-1][0]
    last = scheduler._max_t
    method = {"asha": {"eta": scheduler._reduction_factor, "first": first}} if first < last else "random"
    return Schedule(scheduler._time_attr, last=last), {"method": method, **_limit_length(last)}


def _translate_hyperband(scheduler: Any) -> tuple[Schedule, dict[str, Any]]:
    _require_defaults(scheduler, stop_last_trials=True)
    last = scheduler._max_t_attr
    if last > LONGEST:
        refuse(f"HyperBandScheduler(max_t={last})", f"Use at most {LONGEST:.0f}")
    brackets = min(MAX_BRACKETS, sum(scheduler._get_r0(number) > 0 for number in range(scheduler._s_max_1)))
    method = {"hyperband": {"eta": scheduler._eta, "brackets": brackets}} if brackets > 1 else "random"
    return Schedule(scheduler._time_attr, last=last), {"method": method, "epochs": last}


def _translate_median(scheduler: Any) -> tuple[Schedule, dict[str, Any]]:
    _require_defaults(scheduler, hard_stop=True, min_time_slice=0)
    first = scheduler._grace_period
    interval = max(1.0, first) if scheduler._time_attr == TIME_TOTAL else 1.0
    options = {"interval": interval, "compared": max(2, scheduler._min_samples_required + 1)}
    return Schedule(scheduler._time_attr, first=first), {"method": {"median": options}}


def _translate_pbt(scheduler: Any, trials: int) -> tuple[Schedule, dict[str, Any]]:
    _require_defaults(scheduler, burn_in_period=0, synch=False)
    mutations = (
        scheduler._hyperparam_mutations,
        scheduler._resample_probability,
        scheduler._perturbation_factors,
        scheduler._custom_explore_fn,
    )
    interval = scheduler._perturbation_interval
    replaced = min(ceil(trials * scheduler._quantile_fraction), trials // 2)  # Tune rounds up, and the search down
    method = {"pbt": {"interval": interval, "quantile": replaced / trials}}
    return Schedule(scheduler._time_attr, 0.0, inf, mutations, interval), {"method": method, "epochs": LONGEST}
