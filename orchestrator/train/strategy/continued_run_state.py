"""The training state that `train.continues` carries from a finished run into a new one.

A strategy sees only references and metrics, so the state travels as named values and numbers through the "init"
operation: `export_state` lists them, and `restore_state` reads them from that operation's result.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import nan
from typing import NamedTuple

from msgspec import Struct, convert
from msgspec.structs import asdict

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import NONE, Ref
from ripieno.orchestrator.runtime.strategy.batch_assignment import CLOSE, Span
from ripieno.orchestrator.runtime.strategy.learning_rate_scaling import has_percentages
from ripieno.orchestrator.train.strategy.sync_training_settings import Interval, SyncTrainingSettings
from ripieno.orchestrator.train.strategy.training_state import EvaluatedVersion, State


class CarriedState(NamedTuple):
    """The state to carry, besides the weights and the optimizer state.

    Attributes:
        numbers: Become metrics of "init".
        values: References of the finished run, which become outputs of "init".
        warnings: The ways in which the new settings depart from the earlier run, each with its kind.
    """

    numbers: dict[str, float]
    values: dict[str, Ref]
    warnings: list[tuple[Warn, str]]


def export_state(state: State, before: SyncTrainingSettings, now: SyncTrainingSettings) -> CarriedState:
    """Select the parts of a finished run's state that have the same meaning under the new settings."""
    carried = scalars, values, warnings = CarriedState({}, {}, [])
    scalars |= {
        "epoch": state.progress_blocks / state.blocks.per_epoch,
        "step": state.step,
        "evaluations": state.evaluations,
    }
    scalars |= _flatten("scale", state.scale) | {"worth": state.batches.worth}
    if before.batch_size == now.batch_size:
        scalars |= {"per_epoch": state.blocks.per_epoch, "used": state.blocks.used, "surplus": state.batches.surplus}
        for work_id in list(state.blocks.in_flight):
            state.blocks.release(work_id)
        state.blocks.release_queues(list(state.blocks.queues))
        scalars |= {f"unused.{first}": end for first, end in state.blocks.left} | _flatten("noise", state.batches.noise)
        if before.workers == now.workers:
            scalars |= {f"knee.{k}": knee for k, knee in state.range_test_rates.items()}
    if now.compression is not None:
        values |= {f"residual.{worker}": ref for worker, ref in state.residuals.items()}
    if (before.ema is None, before.lawa is None) == (now.ema is None, now.lawa is None):
        values |= {"average": state.average} if state.average else {}
        kept = state.kept[1 - now.lawa.checkpoints :] if now.lawa else []
        values |= {f"kept.{number}": ref for number, ref in enumerate(kept)}
        scalars |= {"evaluated_step": state.newest.step} if state.newest.weights == state.current else {}
    elif state.average and (now.ema or now.lawa):
        warnings.append(
            (
                Warn.UNUSED,
                "train.average uses a different method than the earlier run, so the weight average starts again",
            )
        )
    _export_best(carried, state, before, now)
    _export_plateau(carried, state, before, now)
    if has_percentages(now.learning_rate.schedule):
        warnings.append(
            (
                Warn.AS_WRITTEN,
                "the percentages in train.learning_rate_schedule now refer to both runs together, so the learning "
                "rate may jump. To continue the same schedule, write step counts instead of percentages",
            )
        )
    return carried


def _export_best(carried: CarriedState, state: State, before: SyncTrainingSettings, now: SyncTrainingSettings) -> None:
    if now.best is None:
        return
    if before.best != now.best:
        carried.numbers.pop("evaluated_step", None)  # so that the current weights compete too
        carried.warnings.append(
            (
                Warn.UNUSED,
                f"the earlier run did not track its best weights by the same criterion ({now.best[0]}), so they are "
                "chosen only from this run",
            )
        )
    elif state.best.weights:
        carried.numbers.update(_flatten("best", state.best), best_epoch=state.best_version.epoch)
        if state.newest.step == state.step and not state.due(before.evaluate_every, state.evaluations, state.step):
            carried.numbers["best.waited"] = max(state.best.waited - 1, 0)  # evaluated only because the run ended
        if state.best.weights != state.current or "evaluated_step" not in carried.numbers:
            carried.values["best"] = state.best.weights
        if now.stopping is not None and carried.numbers["best.waited"] >= now.stopping.patience:
            carried.warnings.append(
                (
                    Warn.UNUSED,
                    "the earlier run ended by early stopping; raise train.early_stopping.patience to train further",
                )
            )


def _export_plateau(
    carried: CarriedState, state: State, before: SyncTrainingSettings, now: SyncTrainingSettings
) -> None:
    old, new = before.learning_rate.plateau, now.learning_rate.plateau
    if old is not None and new is not None and (old.metric, old.mode) == (new.metric, new.mode):
        carried.numbers.update(_flatten("plateau", state.plateau))
        if state.newest.step == state.step:  # the run ended before the schedule saw this evaluation
            carried.numbers["plateau_metric"] = state.newest.metrics.get(f"validation_{new.metric}", nan)
    elif state.plateau.lowered:
        carried.warnings.append(
            (
                Warn.UNUSED,
                "train.learning_rate_plateau is now off or uses another metric, so the earlier run's learning rate "
                "reductions no longer apply",
            )
        )


def restore_state(
    state: State, settings: SyncTrainingSettings, scalars: Mapping[str, float], values: Mapping[str, Ref]
) -> None:
    """Restore the state as it was after the earlier run's last step, before any evaluation that was then due."""
    state.step = int(scalars["step"])
    state.batches.worth = scalars.get("worth", float(state.step))
    if scalars.get("per_epoch") == state.blocks.per_epoch:
        state.blocks.left = sorted(Span(int(first), int(end)) for first, end in _select("unused", scalars).items())
        state.blocks.used, state.batches.surplus = int(scalars["used"]), scalars["surplus"]
    else:
        state.blocks.skip_blocks(state.blocks.count_in_epochs(scalars["epoch"]))
    checkpoints, lawa = settings.checkpoints, settings.lawa
    state.checkpointed = _count_intervals(state, checkpoints.every) if checkpoints and checkpoints.every else 0
    state.averages = _count_intervals(state, lawa.every) if lawa else 0
    elapsed = _count_intervals(state, settings.evaluate_every)
    state.evaluations = elapsed - (scalars.get("evaluations", elapsed) < elapsed)

    state.scale = _restore("scale", state.scale, scalars)
    state.batches.noise = _restore("noise", state.batches.noise, scalars)
    state.range_test_rates = {int(k): knee for k, knee in _select("knee", scalars).items()}
    state.residuals = _select("residual", values)
    state.average = values.get("average", NONE)
    state.kept = [ref for _, ref in sorted((int(number), ref) for number, ref in _select("kept", values).items())]
    if "evaluated_step" in scalars:  # without its metrics, which are computed again if it is the final model
        state.newest = EvaluatedVersion(state.current, int(scalars["evaluated_step"]))
    if "best_epoch" in scalars:
        state.best = _restore("best", state.best, scalars)
        state.best.weights = values.get("best", state.current)
        state.best_version = EvaluatedVersion(state.best.weights, state.best.step, scalars["best_epoch"])
    state.plateau = _restore("plateau", state.plateau, scalars)
    if "plateau_metric" in scalars and state.evaluations < elapsed and state.newest.weights:
        assert settings.learning_rate.plateau is not None
        state.plateau.observe(scalars["plateau_metric"], settings.learning_rate.plateau)


def _count_intervals(state: State, every: Interval) -> int:
    """Return how often this interval has elapsed."""
    if "rounds" in every:
        return int(state.step // every["rounds"])
    return int(state.progress_blocks / state.blocks.per_epoch / every["epochs"] * (1 + CLOSE))


def _flatten(prefix: str, part: Struct) -> dict[str, float]:
    return {f"{prefix}.{name}": value for name, value in asdict(part).items() if isinstance(value, int | float)}


def _select[Value](prefix: str, named: Mapping[str, Value]) -> dict[str, Value]:
    return {name.removeprefix(f"{prefix}."): value for name, value in named.items() if name.startswith(f"{prefix}.")}


def _restore[Part: Struct](prefix: str, initial: Part, scalars: Mapping[str, float]) -> Part:
    """Invert `_flatten`. Fields without a number keep their defaults."""
    return convert(_select(prefix, scalars), type(initial), strict=False)
