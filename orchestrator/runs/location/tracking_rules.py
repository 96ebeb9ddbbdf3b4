"""The rules for a run's MLflow server, registry, experiment and parent run.

Each `_list_…` function yields the candidates in order of precedence. The first one with a value is chosen.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from ripieno.orchestrator.engine.storage.mlflow_uris import (
    REGISTRY_VARIABLE,
    SQLITE,
    TRACKING_VARIABLE,
    choose_registry,
    is_missing_database,
    is_same_store,
    make_absolute,
)
from ripieno.orchestrator.runs.location import mlflow_settings as settings
from ripieno.orchestrator.runs.location.choices import SPEC, Choice
from ripieno.orchestrator.runs.location.entry_points import PYTHON_MERGE, PYTHON_TUNE, Call, TuneLogger
from ripieno.orchestrator.runs.location.merge_sources import SourceLocation
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking.store_schemes import describe_file_store

CALLBACK = "from MLflowLoggerCallback"
SCRIPT = "from the script's MLflow settings"
COMMAND = "from the command that started this run"
LEFT_OPEN = Choice(None, "the controller chooses it", is_default=True)


def choose_tracking(call: Call, spec: Spec, sources: Sequence[SourceLocation]) -> dict[str, Choice]:
    """Return the choices for the keys of a spec's `tracking` section."""
    server = _take_first(_list_servers(call, spec, sources))
    uri = server.value or ""
    source = next((source for source in sources if is_same_store(source.uri, uri)), None)
    return {
        "uri": server,
        "registry_uri": _take_first(_list_registries(call, spec, uri, source)),
        "experiment": _take_first(_list_experiments(call, spec, uri, source)),
        "parent_run_id": _take_first(_list_parents(call, spec, uri)),
    }


def find_tune_server(logger: TuneLogger | None) -> Choice:
    """Return the server of a Tune script's own logging. If that is a folder, the reason says so instead."""
    named = logger.tracking_uri if logger else None
    if not (uri := named or settings.get_script_uri()):
        return Choice(None, "")
    if why := describe_file_store(uri):
        return Choice(None, why)
    return Choice(make_absolute(uri), CALLBACK if named else SCRIPT)


def is_on_other_machine(uri: str) -> bool:
    """Return whether a URI names a SQLite file in a folder that this machine lacks."""
    return uri.startswith(SQLITE) and not Path(uri.removeprefix(SQLITE)).parent.is_dir()


def _take_first(candidates: Iterable[Choice]) -> Choice:
    return next(choice for choice in candidates if choice.value or choice.is_default)


def _list_servers(call: Call, spec: Spec, sources: Sequence[SourceLocation]) -> Iterator[Choice]:
    yield Choice(spec.tracking.uri, SPEC)
    default, exported = spec.tracking_uri(Path(spec.state)), settings.read_exported(spec, TRACKING_VARIABLE)
    is_unreachable = call.is_remote and exported.startswith(SQLITE)
    if call.entry is PYTHON_TUNE:
        yield find_tune_server(call.logger)
    elif _is_open(call, spec, "uri") and not (is_unreachable or _is_commands_server(call, exported)):
        yield Choice(make_absolute(exported), f"from {TRACKING_VARIABLE}")
    if call.entry.kind == "submission":
        yield LEFT_OPEN
    # Another server would change the meaning of a spec's `models:/` and `mlflow:` references.
    if sources and (call.entry is PYTHON_MERGE or not names_mlflow_models(spec)):
        for source in sources:
            if not is_missing_database(source.uri):
                yield Choice(source.uri, _credit(source), is_default=is_same_store(source.uri, default))
    if _is_commands_server(call, exported):
        yield Choice(exported, COMMAND)
    if not is_on_other_machine(call.controller_uri):
        yield Choice(call.controller_uri, "the controller's server")
    yield Choice(default, "the default, beside the state folder", is_default=True)


def _list_registries(call: Call, spec: Spec, uri: str, source: SourceLocation | None) -> Iterator[Choice]:
    yield Choice(spec.tracking.registry_uri, SPEC)
    if call.logger:
        yield Choice(call.logger.registry_uri, CALLBACK)
    exported = settings.read_exported(spec, REGISTRY_VARIABLE)
    if not (call.is_remote and exported.startswith(SQLITE)):
        yield Choice(make_absolute(exported), f"from {REGISTRY_VARIABLE}")
    if call.entry.kind == "submission":
        yield LEFT_OPEN
    if REGISTRY_VARIABLE in (*spec.environment.variables, *spec.environment.secrets):
        yield Choice(f"${REGISTRY_VARIABLE}", "from the spec's environment", is_default=True)
    if source and not names_mlflow_models(spec):
        yield Choice(source.registry_uri, _credit(source))
    yield Choice(choose_registry(uri), "MLflow's default for the tracking URI", is_default=True)


def _list_experiments(call: Call, spec: Spec, uri: str, source: SourceLocation | None) -> Iterator[Choice]:
    if "experiment" in spec.tracking.model_fields_set:
        yield Choice(spec.tracking.experiment, SPEC)
    if call.logger:
        yield Choice(call.logger.experiment_name, CALLBACK)
    if _is_scripts_server(call, spec, uri):
        yield Choice(settings.find_experiment_name(uri), SCRIPT)
    exported = settings.read_exported(spec, settings.EXPERIMENT_VARIABLE)
    is_commands = bool(settings.read_enclosing_run()[1])  # Ripieno has exported it, for the command's server
    if _is_open(call, spec, "experiment") and not is_commands:
        yield Choice(exported, f"from {settings.EXPERIMENT_VARIABLE}")
    if source:
        yield Choice(source.experiment, _credit(source))
    if _is_commands_server(call, uri):
        yield Choice(exported, COMMAND)
    if is_commands and call.entry.kind != "stored" and is_same_store(uri, settings.get_script_uri()):
        yield Choice(exported, f"from {settings.EXPERIMENT_VARIABLE}")
    yield Choice(spec.tracking.experiment, "the default", is_default=True)


def _list_parents(call: Call, spec: Spec, uri: str) -> Iterator[Choice]:
    yield Choice(spec.tracking.parent_run_id, SPEC)
    if call.entry.kind == "script" and _is_scripts_server(call, spec, uri) and (active := settings.get_active_run()):
        yield Choice(active.run_id, "the script's active MLflow run")
    if _is_commands_server(call, uri):
        yield Choice(settings.read_enclosing_run()[0], COMMAND)
    yield Choice(None, "tracking.parent_run_id is not set", is_default=True)


def names_mlflow_models(spec: Spec) -> bool:
    """Return whether a spec reads models from its MLflow server or registry."""
    text = spec.canonical_json
    return '"models:/' in text or '"mlflow:' in text


def _is_open(call: Call, spec: Spec, key: str) -> bool:
    """Return whether a new run's spec leaves a key of `tracking` to the environment."""
    return call.entry.kind != "stored" and key not in spec.tracking.model_fields_set


def _is_scripts_server(call: Call, spec: Spec, uri: str) -> bool:
    """Return whether the IDs of the script's experiment and active run refer to this server."""
    is_from_spec = settings.EXPERIMENT_ID_VARIABLE in (*spec.environment.variables, *spec.environment.secrets)
    return call.entry.kind != "stored" and not is_from_spec and is_same_store(uri, settings.get_script_uri() or uri)


def _is_commands_server(call: Call, uri: str) -> bool:
    """Return whether a new run starts inside a command that logs to this server."""
    _, enclosing = settings.read_enclosing_run()
    return call.entry.kind in ("command", "script") and bool(enclosing) and is_same_store(uri, enclosing)


def _credit(source: SourceLocation) -> str:
    return f"from the merge's source {source.run}"
