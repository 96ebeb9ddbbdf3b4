"""The division of a step with `rebatch`, where samples move as well as whole batches."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import cache, partial
from itertools import count, islice
from math import inf
from statistics import fmean

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.balancing.loop_options import Options
from ripieno.orchestrator.own_loop.balancing.rank_layout import Layout
from ripieno.orchestrator.own_loop.balancing.step_clock import Timing
from ripieno.orchestrator.own_loop.balancing.step_division import Batch, Division, are_distinct, divide_step
from ripieno.orchestrator.own_loop.balancing.time_report import PlanTotals
from ripieno.orchestrator.strategies.balancing.speed_estimation import SpeedEstimate
from ripieno.pass_planning.pass_estimation import ROWS_OVER_BATCH_SIZE, Padding, Rebatching, TimedPass
from ripieno.pass_planning.rebatching import PassModel, predict_time, propose_plans
from ripieno.pass_planning.step_planning import MIN_GAIN

MIN_SPEED_GAIN = 0.05  # where only the ranks' speeds can give a gain, a smaller one is within their drift


class SampleDivider:
    """Plans with the findings of one model. Only `observe` changes them."""

    def __init__(self, found: Rebatching, layout: Layout, options: Options) -> None:
        self._found = found
        self._layout = layout
        self._options = options

    def measure(self, batch: Batch) -> list[float]:
        """Return the collated length of each of a batch's samples."""
        return self._found.collation.measure([cost for cost, _ in batch.samples])

    def count_tokens(self, batch: Batch, longest: float = inf) -> float:
        """Return a batch's tokens with their padding, if samples are cut at `longest`."""
        if batch.tokens is not None and longest == inf:
            return batch.tokens
        if self._found.collation.padding is Padding.NONE:
            return sum(min(length, longest) for length in self.measure(batch))
        (length,) = self._found.collation.measure([max(batch.samples, default=(0.0,))[0]])
        return len(batch.samples) * min(length, longest)

    def price(self, parts: Sequence[Sequence[Batch]]) -> list[list[float]]:
        return [[self._price(batch, self.count_tokens(batch)) for batch in part] for part in parts]

    def exceeds_limits(self, dealt: Sequence[Sequence[Batch]]) -> bool:
        """Return whether a batch of the sampler is above a limit that the user has set."""
        budget = self._options.max_tokens or inf
        rows = self._options.max_rows or inf
        batches = (batch for part in dealt for batch in part if len(batch.indices) > self._options.multiple)
        return any(len(batch.indices) > rows or self.count_tokens(batch) > budget for batch in batches)

    def divide(self, dealt: list[list[Batch]], estimate: SpeedEstimate, absent: Collection[int]) -> Division:
        """Form new passes, unless moving whole batches is about as fast."""
        dealt = [list(map(self._label, part)) for part in dealt]
        move_whole = cache(partial(self._move_whole, dealt, estimate, absent))
        if self._found.whole_because or not (are_distinct(dealt) and self._can_mix(dealt)):
            return move_whole()
        lockstep = self._layout.lockstep
        margin = 1 + (MIN_SPEED_GAIN if self._found.collation.padding is Padding.FIXED else MIN_GAIN)
        batches = [batch for part in dealt for batch in part]
        samples = _Samples(batches)
        speeds = {replica: speed for replica, speed in enumerate(estimate.speeds) if replica not in absent}
        lengths = [length for batch in batches for length in self.measure(batch)]
        model = self._describe_pass(batches)._replace(attention=self._found.cost.attention)
        ideal = sum(lengths) * (1 + model.fixed / max(model.budget, *lengths, 1.0)) / sum(speeds.values())
        best_whole = (
            0.0 if self.exceeds_limits(dealt) else sum(batch.costs[0] for batch in batches) / sum(speeds.values())
        )

        def beats_whole(time: float) -> bool:
            """The whole batches need no plan if even a perfect one would lose."""
            return time * margin <= best_whole or time * margin <= self._predict(move_whole(), estimate)

        if not beats_whole(ideal):
            return move_whole()
        passes = len(dealt[0]) if self._layout.is_tied else None
        plans = propose_plans(
            lengths, list(speeds.values()), model, lockstep=lockstep, multiple=self._options.multiple, passes=passes
        )
        for time, plan in plans:
            if not beats_whole(time):
                break
            shares = dict(zip(speeds, plan, strict=True))
            parts = [
                [self._label(samples.select(share)) for share in shares.get(replica, ())]
                for replica in range(len(dealt))
            ]
            if all(batch.mass for part in parts for batch in part):  # the mean over no tokens is NaN
                return Division(dealt, parts, True, sum(batch.mass for batch in batches))
        return move_whole()

    def note_batches(self, batches: Sequence[Batch]) -> None:
        """Raise the limits to what the plain script would have run."""
        self._found.budget = self._find_budget(batches)
        self._found.rows = self._find_rows(batches)

    def observe(self, division: Division, timings: Sequence[Timing], speeds: Sequence[float]) -> None:
        """Learn from each replica's passes in a step. In lockstep, a pass takes as long as its group's largest."""
        self.note_batches([batch for part in division.dealt for batch in part])
        passes = []
        for first in range(0, len(timings), self._layout.lockstep):
            group = self._layout.find_group(first)
            for time_s, *together in zip(timings[first].passes_s, *division.parts[first : group.stop], strict=False):
                sizes = zip(map(self.count_tokens, together), speeds[first : group.stop], together, strict=True)
                tokens, speed, batch = max(sizes, key=lambda size: size[0] / size[1])
                passes.append(TimedPass(tokens, self._measure_row(batch, tokens), time_s * speed))
        self._found.cost.observe(passes)

    def add_up(self, totals: PlanTotals, parts: Sequence[Sequence[Batch]], speeds: Sequence[float]) -> None:
        """Add a step's plan to the report."""
        costs = self.price(parts)
        totals.steps += 1
        totals.passes += fmean(map(len, parts))
        totals.tokens += sum(sum(self.measure(batch)) for part in parts for batch in part)
        totals.padded += sum(self.count_tokens(batch) for part in parts for batch in part)
        totals.busy += fmean(sum(own) / speed for own, speed in zip(costs, speeds, strict=True))
        totals.elapsed += predict_time(costs, speeds, self._layout.lockstep)

    def describe_level(self) -> str:
        found = self._found
        if found.whole_because:
            return f"only whole batches are moved, because {found.whole_because}"
        level = "each step's batches are formed again from its samples"
        if self._options.cost is None:
            return f"{level}; without `cost`, no padding is removed"
        if not found.collation.is_known:
            return f"{level}; `cost` does not tell the batches' sizes, so no batch gets more samples than usual"
        return f"{level}; the collator {found.collation.padding}"

    def _move_whole(self, dealt: list[list[Batch]], estimate: SpeedEstimate, absent: Collection[int]) -> Division:
        whole = divide_step(dealt, self._layout, estimate, self._options, absent)
        if not self.exceeds_limits(dealt):
            return whole
        pieces = divide_step(self._cut_batches(dealt), self._layout, estimate, self._options, absent)
        return whole._replace(parts=pieces.parts, is_changed=True)

    def _predict(self, division: Division, estimate: SpeedEstimate) -> float:
        has_fillers = not all(batch.mass for part in division.parts for batch in part)
        return inf if has_fillers else predict_time(self.price(division.parts), estimate.speeds, self._layout.lockstep)

    def _cut_batches(self, dealt: list[list[Batch]]) -> list[list[Batch]]:
        """Cut each batch into pieces within the user's limits. Those that have no weight are left out."""
        if self._layout.is_tied:
            raise LoopError(
                "a batch of the sampler exceeds max_tokens or max_rows, but in a job of this size, sharded ranks keep "
                "their number of passes. Lower the batch size."
            )
        batches = [batch for part in dealt for batch in part]
        samples = _Samples(batches)
        model = self._describe_pass(batches)
        positions = count()

        def cut(batch: Batch) -> list[Batch]:
            own = list(islice(positions, len(batch.indices)))
            plans = propose_plans(self.measure(batch), [1.0], model, multiple=self._options.multiple)
            shares = plans[0][1][0] if plans else [[number] for number in range(len(own))]
            pieces = [self._label(samples.select([own[number] for number in share])) for share in shares]
            return [piece for piece in pieces if piece.mass] or pieces

        return [[piece for batch in part for piece in cut(batch)] for part in dealt]

    def _label(self, batch: Batch) -> Batch:
        tokens = self.count_tokens(batch)
        return batch._replace(costs=(self._price(batch, tokens),), tokens=tokens)

    def _price(self, batch: Batch, tokens: float) -> float:
        cost = self._found.cost
        return cost.fixed + tokens * cost.price_token(self._measure_row(batch, tokens))

    def _measure_row(self, batch: Batch, tokens: float) -> float:
        """Return the padded length. It is 0 for joined samples, whose attention may or may not span them all."""
        return (
            tokens / len(batch.samples) if batch.samples and self._found.collation.padding is Padding.LONGEST else 0.0
        )

    def _can_mix(self, dealt: Sequence[Sequence[Batch]]) -> bool:
        """The samples of a smaller batch weigh more, which the mean over a mixed batch could not keep."""
        sizes = {len(batch.indices) for part in dealt for batch in part}
        return len(sizes) == 1 or self._options.tokens is not None or self._found.is_loss_summed

    def _find_budget(self, batches: Iterable[Batch]) -> float:
        found = self._found
        larger = (batch for batch in batches if self.count_tokens(batch) > found.budget)
        return max([found.budget, *(self.count_tokens(batch, found.longest) for batch in larger)])

    def _find_rows(self, batches: Iterable[Batch]) -> int:
        return max(self._found.rows, *(len(batch.indices) for batch in batches))

    def _describe_pass(self, batches: Sequence[Batch]) -> PassModel:
        collation = self._found.collation
        rows = self._find_rows(batches) * (ROWS_OVER_BATCH_SIZE if collation.is_known else 1)
        return PassModel(
            fixed=self._found.cost.fixed,
            budget=self._options.max_tokens or self._find_budget(batches),
            max_rows=self._options.max_rows or rows,
            is_padded=collation.padding is not Padding.NONE,
        )


class _Samples:
    """All samples of a step."""

    def __init__(self, batches: Sequence[Batch]) -> None:
        self._row = batches[0].row
        self._indices = [index for batch in batches for index in batch.indices]
        self._samples = [sample for batch in batches for sample in batch.samples]

    def select(self, share: Sequence[int]) -> Batch:
        indices = [self._indices[position] for position in share]
        samples = [self._samples[position] for position in share]
        return Batch(indices, (), sum(mass for _, mass in samples), samples, 0, self._row, tuple(share))
