"""Warnings about the MLflow settings that a run does not follow, each with a fix for its entry point."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.mlflow_uris import REGISTRY_VARIABLE, TRACKING_VARIABLE, is_same_store
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.runs.location import mlflow_settings as settings
from ripieno.orchestrator.runs.location.choices import SPEC, Choice, Notice
from ripieno.orchestrator.runs.location.entry_points import PYTHON_TUNE, Call
from ripieno.orchestrator.runs.location.merge_sources import SourceLocation
from ripieno.orchestrator.runs.location.tracking_rules import CALLBACK, SCRIPT, find_tune_server, is_on_other_machine
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking.params_and_tags import read_queue_tags

IGNORED = "mlflow_variable_ignored"
VARIABLES = {"uri": TRACKING_VARIABLE, "registry_uri": REGISTRY_VARIABLE, "experiment": settings.EXPERIMENT_VARIABLE}
SYNC_OPTIONS = {"uri": "--to", "registry_uri": "--registry"}
CALLBACK_ARGUMENTS = {"uri": "tracking_uri", "registry_uri": "registry_uri", "experiment": "experiment_name"}


def list_tracking_notices(
    call: Call, spec: Spec, sources: Sequence[SourceLocation], chosen: Mapping[str, Choice]
) -> Iterator[Notice]:
    """Yield a warning for each setting or source that names another place than the chosen one."""
    server = chosen["uri"]
    elsewhere = {source.uri: source for source in sources if not is_same_store(source.uri, server.value or "")}
    for source in elsewhere.values():
        yield Notice(
            "source_logged_elsewhere",
            f"the source {source.run} logged to {_quote(source.uri)}, but {_describe('uri', server)}. MLflow links "
            "the two only if `ripieno track sync RUN --to URI` has sent the source there",
            Warn.DELAYED,
        )
    if server.is_default and is_on_other_machine(call.controller_uri):
        yield Notice(IGNORED, f"this node cannot reach the controller's MLflow at {call.controller_uri}", Warn.DELAYED)
    if read_queue_tags() and call.entry.kind in ("command", "stored"):
        return  # a submitted run has the controller's variables, not its user's
    for message in (*_list_ignored_variables(call, spec, chosen), *_list_ignored_calls(call, spec, chosen)):
        yield Notice(IGNORED, message)


def _list_ignored_variables(call: Call, spec: Spec, chosen: Mapping[str, Choice]) -> Iterator[str]:
    variables = dict(VARIABLES)
    if call.entry is PYTHON_TUNE:
        own = find_tune_server(call.logger)
        if own.reason and not own.value:
            yield f"the script's tracking URI is ignored: {own.reason}"
            del variables["uri"]
    for key, variable in variables.items():
        exported = settings.read_exported(spec, variable)
        if exported and not is_same_store(exported, chosen[key].value or ""):
            fix = _suggest_variable(call, key, chosen[key])
            yield f"{variable}={_quote(exported)} is ignored, because {_describe(key, chosen[key])}{fix}"


def _suggest_variable(call: Call, key: str, choice: Choice) -> str:
    variable = VARIABLES[key]
    if call.entry.kind == "stored" and key in SYNC_OPTIONS:
        return f'. To send the run there too, use: ripieno track sync RUN {SYNC_OPTIONS[key]} "${variable}"'
    if choice.reason == CALLBACK:
        return f". To use the variable, remove the callback's {CALLBACK_ARGUMENTS[key]}"
    return _suggest(call, key, shell=f'"${variable}"', python=f'os.environ["{variable}"]')


def _list_ignored_calls(call: Call, spec: Spec, chosen: Mapping[str, Choice]) -> Iterator[str]:
    """Yield the warnings for `mlflow.set_experiment` and `mlflow.start_run`, unless the spec overrides them."""
    experiment = chosen["experiment"]
    exported = settings.read_exported(spec, settings.EXPERIMENT_ID_VARIABLE)
    subject = f"{settings.EXPERIMENT_ID_VARIABLE}={_quote(exported)}, which mlflow.set_experiment also sets, is ignored"
    if exported and call.entry.kind != "stored" and experiment.reason not in (SPEC, SCRIPT, CALLBACK):
        yield f"{subject}, because this run's server did not return it. Set {settings.EXPERIMENT_VARIABLE} instead"
    parent = chosen["parent_run_id"]
    active = settings.get_active_run() if call.entry.kind == "script" else None
    if active and parent.reason != SPEC and parent.value != active.run_id:
        yield f"this run is not nested under the script's active MLflow run {active.run_id}, on another server"


def _suggest(call: Call, key: str, *, shell: str, python: str) -> str:
    hint = call.entry.hint.format(key=key, shell=shell, python=python)
    return hint and f". To change that, {hint}"


def _describe(key: str, choice: Choice) -> str:
    return f"this run's tracking.{key} is {_quote(choice.value) if choice.value else 'not set'} ({choice.reason})"


def _quote(value: str) -> str:
    return shlex.quote(redact_credentials(value))
