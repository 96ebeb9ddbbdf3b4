"""Preflight checks of `task_args`, and of the values that a search gives them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import cache
from math import nan
from typing import TYPE_CHECKING, Any, NamedTuple

from ripieno.orchestrator.engine.spaces.space_discretization import cover_options, discretize
from ripieno.orchestrator.engine.spaces.space_parsing import read_space, walk_parameters
from ripieno.orchestrator.runtime.models.inherited_task_arguments import find_inherited_task_args
from ripieno.orchestrator.search.constraint_validation import apply_constraints
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage, fill_stage_inputs, preview_stage
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject
from ripieno.orchestrator.spec.yaml_loading import Source
from ripieno.trainers.errors import TaskArgumentsInvalid
from ripieno.trainers.tasks.task_arguments import OWN_TASK_ARGS, TASK_ARGS, identify_task_args

if TYPE_CHECKING:
    from ripieno.trainers import Context, Task

KEY = "task_args"
COMPARED_SAMPLES = 4

type Describe = Callable[[Context, Spec], object]


class Setting(NamedTuple):
    """A configuration that tries the value `label` of the parameter at `keys`. `changes` are its `task_args.*`."""

    keys: Keys
    label: str
    changes: Mapping[str, Any]


def inherit_task_args(source: Source, spec: Spec) -> Source:
    """Return a valid spec's source with the Task arguments that each stage takes from the models that it names."""
    for number in range(len(spec.then) + 1 if spec.task and spec.is_task_based else 0):
        if inherited := find_inherited_task_args(extract_stage(spec, number) if number else spec):
            source = replace(source, data=deepcopy(source.data))
            stage = source.data["then"][number - 1] if number else source.data
            stage[KEY] = {**inherited, **stage.get(KEY, {})}
    return source


def list_settings(stage: Spec) -> list[Setting]:
    """Return distinct settings that cover each choice and both ends of each range of a search's `task_args.*`."""
    if stage.search is None or TASK_ARGS not in str(stage.search.space):
        return []
    space, faults = read_space(stage.search.space)
    if faults:
        return []
    paths = [("search", "space", *path) for path, _ in walk_parameters(space)]
    categories, allowed, found = discretize(space, 2), apply_constraints(stage, space), dict[str, Setting]()
    for number, config in cover_options(categories):
        changes = {name: value for name, value in config.items() if name.startswith(TASK_ARGS)}
        if (name := categories[number].name) in changes and allowed.allows(config):
            found.setdefault(identify_task_args(changes), Setting(paths[number], f"{name}={config[name]!r}", changes))
    return [*found.values()]


def iter_contexts(stage: Spec, context: Context) -> Iterator[tuple[Setting, Context]]:
    """Yield the context of each searched setting, except those that `check_searched_arguments` refuses."""
    for setting in list_settings(stage):
        try:
            own = context.for_model(setting.changes)
        except Exception, SystemExit:
            continue
        yield setting, own


def locate_invalid_arguments(problems: Mapping[str, str], stage: Spec, prefix: Keys) -> Iterator[Violation]:
    """Yield each problem at the key that sets the argument. `prefix` has the keys of the stage."""
    space = read_space(stage.search.space)[0] if stage.search else None
    searched = {
        parameter.name.split(".")[1]: ("search", "space", *path)
        for path, parameter in (walk_parameters(space) if space else ())
        if parameter.name.startswith(TASK_ARGS)
    }
    for name, problem in problems.items():
        keys = (*prefix, *searched.get(name.partition(".")[0], (KEY, name)))
        yield Violation((keys,), f"{format_keys(keys)}: {problem}.")


def check_searched_arguments(spec: Spec, number: int, context: Context) -> Iterator[Violation]:
    """Check that a stage's task takes each searched value, and that the value can take effect.

    Cost: one Task for each value, and its model if weights pass to or from the trials.
    """
    from ripieno.trainers.dry_run import describe_user_error

    stage = preview_stage(spec, number)
    describe_first = cache(lambda describe: describe(context, stage))  # once for all settings
    for setting in list_settings(stage):
        try:
            own = context.for_model(setting.changes)
        except TaskArgumentsInvalid as error:
            yield from locate_invalid_arguments(error.problems, stage, ())
        except (Exception, SystemExit) as error:  # the user's __init__ may raise anything
            call = f"{type(context.task).__name__}()"
            why = f"with {setting.label}, {call} fails: {describe_user_error(error)}."
            yield Violation((setting.keys,), f"{format_keys(setting.keys)}: {why}")
        else:
            if why := _explain_conflict(spec, number, context, own, describe_first):
                yield reject(setting.keys, why)
                return


def check_ranking_by_loss(stage: Spec, context: Context, model: Mapping[str, Any]) -> Iterator[Violation]:
    """Refuse to rank trials by a loss that a searched argument defines, as the weight of a penalty does.

    The mildest definition would win, whatever it has trained.

    Cost: one forward pass over a few samples for each value.
    """
    if stage.compare or not list_settings(stage):
        return
    import torch

    from ripieno.trainers import Split
    from ripieno.trainers.tasks.metric_accumulation import MetricState
    from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

    def measure(task: Task) -> float:
        with suppress(Exception, SystemExit), context.evaluation_mode():  # these arguments may need another model
            (size, batch), state = next(iter(context.batches(Split.VALIDATION, samples))), MetricState()
            state.add(task._bind_split(Split.VALIDATION).metrics(built.module.eval(), batch), size)
            return state.means()["loss"]
        return nan

    samples = torch.arange(min(COMPARED_SAMPLES, context.samples(Split.VALIDATION)))
    with context.randomness(), context.lend_new_model(model) as built:
        weights = built.weights()  # they are moved, since a loss such as DPO's is a constant at the start
        built.load({**weights, PARAMETERS: weights[PARAMETERS] + 0.05 * torch.randn_like(weights[PARAMETERS])})
        first = measure(context.task)
        is_repeatable = measure(context.task) == first
        others = iter_contexts(stage, context) if is_repeatable else ()
        found = next((setting for setting, own in others if abs(measure(own.task) - first) > 1e-6 * abs(first)), None)
        built.load(weights)
    if found:
        why = (
            f"changes how the validation loss is computed ({found.label}), so the trials cannot be ranked by it. "
            "Return a metric that does not depend on this argument from Task.metrics, and name it in search.metric."
        )
        yield reject(found.keys, why)


def _explain_conflict(
    spec: Spec, number: int, context: Context, own: Context, describe_first: Callable[[Describe], object]
) -> str:
    """Return why the trials of a stage cannot have the Task of `own` beside that of `context`, or ""."""
    from ripieno.trainers import Split
    from ripieno.trainers.tasks.lightning import LightningTask
    from ripieno.trainers.training.pretrained_weight_loading import has_custom_start

    stage, task = preview_stage(spec, number), context.task
    is_started = bool(getattr(stage.section, "start", None)) or _follows_previous(spec, number)
    hook = "start" if has_custom_start(task) else "initialise" if task._defines_hook("initialise") else ""
    if is_started and hook:
        return (
            f"cannot be searched, because all trials start from one model, for which {type(task).__name__}.{hook} "
            "runs once. Load the weights in Task.model instead, or run one `train` for each value."
        )
    with suppress(Exception, SystemExit):  # the dry run reports errors of the user's code
        if is_started and describe_first(_describe_shapes) != _describe_shapes(own, stage):
            return "changes the model's tensors, but all trials start from one model. Remove it, or that start."
        if is_started and describe_first(_describe_frozen) != _describe_frozen(own, stage):
            return (
                "changes which parameters are frozen, or their values, but all trials start from one model. Search "
                "the key `frozen` instead, or run one `train` for each value."
            )
        if is_started and describe_first(_describe_initial) != _describe_initial(own, stage):
            return (
                "changes the initial values of the model's parameters or buffers, which the start model replaces. Keep "
                "such a value in a plain attribute or a buffer with persistent=False, or remove that start."
            )
        if why := _explain_unmergeable(spec, number, context, own):
            return why
        if isinstance(task, LightningTask) and isinstance(own.task, LightningTask):
            first, other = (each._describe_loading(Split.TRAIN) for each in (task, own.task))
            if key := next((key for key in (*first, *other) if first.get(key) != other.get(key)), ""):
                return f"changes the {key} of the training loader, which is read once. Search {key} itself."
    return ""


def _explain_unmergeable(spec: Spec, number: int, context: Context, own: Context) -> str:
    """Return why the stage after `number` cannot merge the weights of a trial with the Task of `own`, or ""."""
    from ripieno.trainers.errors import WeightsMismatch
    from ripieno.trainers.merging import MergeError
    from ripieno.trainers.operations.merge.source_conversion import convert_source

    if not (_follows_previous(spec, number + 1) and (merge := spec.then[number].merge) and merge.merges_weights):
        return ""
    model = preview_stage(spec, number).section.pick_example_model()
    merged = {**model, **{TASK_ARGS + name: value for name, value in spec.then[number].task_args.items()}}
    if _list_shapes(context, merged) != _list_shapes(own, merged):  # any trial may win, and give it its arguments
        return (
            "changes the model's tensors, which the next stage merges. Use method: ensemble or, for a LoRA rank, set "
            "the largest one in that stage's task_args."
        )
    trial = {**model, OWN_TASK_ARGS: own.task._compute.task_args}
    built = context.model(trial)
    try:
        convert_source(built.layout.to_state_dict(built.weights()), trial, merged, context)
    except (MergeError, WeightsMismatch) as error:
        return f"gives models whose weights the next stage cannot merge: {str(error).rstrip('.')}."
    return ""


def _follows_previous(spec: Spec, number: int) -> bool:
    """Return whether a chain has this stage, and it takes the previous stage's models."""
    if not 0 < number <= len(spec.then) or len(spec.then[number - 1].given) != 1:
        return False
    return len((before := preview_stage(spec, number - 1)).given) == 1 and bool(fill_stage_inputs(spec, number, before))


def _describe_frozen(context: Context, stage: Spec) -> list[list[int]]:
    """Return the checksum of the frozen parameters, if there are any."""
    layout = context.outline({**stage.section.pick_example_model(), **stage.section.build_arguments}).layout
    return [checksum.tolist() for checksum in layout.frozen_hash.values()]


def _describe_initial(context: Context, stage: Spec) -> dict[str, str]:
    """Return the sum of each tensor that a start model would replace. As text, NaN equals itself."""
    weights = context.make_first_weights(stage.section.pick_example_model())
    return {name: repr(tensor.double().sum().item()) for name, tensor in weights.items()}


def _describe_shapes(context: Context, stage: Spec) -> dict[str, tuple[int, ...]]:
    return _list_shapes(context, stage.section.pick_example_model())


def _list_shapes(context: Context, model: Mapping[str, Any]) -> dict[str, tuple[int, ...]]:
    from ripieno.trainers.models.sharded_model_metadata import build_without_values

    module = build_without_values(context.task, model, context.seed)
    return {name: tuple(tensor.shape) for name, tensor in module.state_dict().items()}
