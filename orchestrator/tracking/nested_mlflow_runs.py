"""Nested MLflow runs. Imported by the writer process only."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from mlflow.entities import Param, Run
from mlflow.utils.mlflow_tags import MLFLOW_PARENT_RUN_ID
from msgspec.structs import replace

from ripieno.orchestrator.tracking.final_results_payload import CHILD, ChildRun
from ripieno.orchestrator.tracking.metrics_from_events import Point
from ripieno.orchestrator.tracking.mlflow_run import MlflowRun
from ripieno.orchestrator.tracking.name_sanitizing import sanitize_name
from ripieno.orchestrator.tracking.params_and_tags import VALUE_LENGTH

INHERITED = ("mlflow.user", "mlflow.source.name", "mlflow.source.type", "mlflow.source.git.commit")
PAGE = 1000


def log_children(run: MlflowRun, children: Sequence[ChildRun], paths: Sequence[str], zero_ms: int) -> str:
    """Log each child run once: skip finished ones and complete partial ones. Safe to retry.

    Args:
        run: The parent run.
        children: The child runs.
        paths: Folders to search first for the task.
        zero_ms: The Unix time of the run's start.
    Returns:
        A warning about their models, or "".
    Cost: Three requests per child, plus 1 to 3 s for its model.
    """
    parent = run.client.get_run(run.run_id)
    known = {found.data.tags[CHILD]: found for found in _iter_child_runs(run, parent)}
    remarks = []
    for child in children:
        found = known.get(child.key) or _create_child_run(run, parent, child, zero_ms)
        if found.info.status != "FINISHED" or "ripieno.outcome" not in found.data.tags:
            params = {name: text for name, text in child.params.items() if sanitize_name(name) not in found.data.params}
            child = replace(child, params=params)  # the trial may have logged some itself
            remarks.append(_log_child(MlflowRun(run.client, found.info.run_id), child, paths, zero_ms))
    return next(filter(None, remarks), "")


class TrialRuns:
    """The nested runs of the trials that log, which are created on first use. Safe to retry."""

    def __init__(self, run: MlflowRun) -> None:
        self._run = run
        self._parent: Run | None = None
        self._ids: dict[str, str] = {}

    def refresh(self) -> None:
        """List the runs again on next use, because `log_children` may have added some."""
        self._parent = None

    def open(self, key: str, started_ms: int) -> MlflowRun:
        """Return a trial's run. It is marked as finished at once, because nothing is logged when a trial crashes."""
        run, parent = self._run, self._parent
        self._parent = None  # a request that fails may still have created a run, so they are then listed again
        if parent is None:
            parent = run.client.get_run(run.run_id)
            self._ids = {found.data.tags[CHILD]: found.info.run_id for found in _iter_child_runs(run, parent)}
        if key not in self._ids:
            child = ChildRun(key, key.replace("-", " "), {}, [])
            self._ids[key] = _create_child_run(run, parent, child, started_ms).info.run_id
            run.client.update_run(self._ids[key], status="FINISHED")
        self._parent = parent
        return MlflowRun(run.client, self._ids[key])


def _iter_child_runs(run: MlflowRun, parent: Run) -> Iterator[Run]:
    """Yield the existing child runs."""
    query, token = f"tags.`{MLFLOW_PARENT_RUN_ID}` = '{run.run_id}' AND tags.`{CHILD}` LIKE '%'", None
    while token != "":
        found = run.client.search_runs([parent.info.experiment_id], query, max_results=PAGE, page_token=token)
        yield from found
        token = found.token or ""


def _create_child_run(run: MlflowRun, parent: Run, child: ChildRun, zero_ms: int) -> Run:
    tags = {name: parent.data.tags[name] for name in INHERITED if name in parent.data.tags}
    tags |= {MLFLOW_PARENT_RUN_ID: run.run_id, CHILD: child.key}
    return run.client.create_run(
        parent.info.experiment_id, _to_unix_ms(zero_ms, child.started_s), tags, run_name=child.name
    )


def _log_child(run: MlflowRun, child: ChildRun, paths: Sequence[str], zero_ms: int) -> str:
    from ripieno.orchestrator.tracking.mlflow_logged_model import log_model  # only after `import_for_models`

    ended_ms = _to_unix_ms(zero_ms, child.ended_s)
    params = {sanitize_name(name): text[:VALUE_LENGTH] for name, text in child.params.items()}
    points = [Point(sanitize_name(name), value, ended_ms, step) for name, value, step in child.metrics]
    run.log(points, params=[Param(*pair) for pair in params.items()])
    last = max((point.step for point in points), default=0)
    latest = [point for point in points if point.step == last]
    remark = log_model(run, child.model, paths, latest) if child.model else ""
    run.end("done", ended_ms, {})
    return remark


def _to_unix_ms(zero_ms: int, time_s: float) -> int:
    return zero_ms + round(time_s * 1000)
