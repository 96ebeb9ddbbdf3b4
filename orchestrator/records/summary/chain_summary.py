"""The rows of a chain's summary, which takes the place of its stages' summaries."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

from ripieno.orchestrator.records.summary.run_outcome_types import SUBJECT_ROW, Outcome
from ripieno.orchestrator.text_formatting import format_headline

REPEATED_ROWS = frozenset(
    {"chosen", "verdict", "warning", "failed trials", "not written", "privacy", "registered", "in MLflow"}
)
"""The rows of a stage that its user must not miss."""

STAGE_ROW = re.compile(r"stage \d+")


def summarize_chain(stages: Sequence[Outcome], trained: Outcome) -> tuple[tuple[str, str], ...]:
    """Return the rows for the stages that have run. `trained` is the stage whose metrics are the chain's."""
    subject = dict(trained.rows).get(SUBJECT_ROW, "")
    rows = [(SUBJECT_ROW, f"{trained.run}: {subject}" if subject else trained.run)] if trained.metrics else []
    for number, stage in enumerate(stages, start=1):
        rows.append((f"stage {number}", _summarize_stage(stage)))
        rows.extend(_select_rows(stage))
    return tuple(rows)


def list_stage_runs(rows: Iterable[tuple[str, str]]) -> list[str]:
    """Return the names of the stages in a summary's rows."""
    return [text.partition(": ")[0] for label, text in rows if STAGE_ROW.fullmatch(label)]


def _select_rows(stage: Outcome) -> Iterator[tuple[str, str]]:
    """Yield the `REPEATED_ROWS`, each with the rows without a label that continue it."""
    heading = ""
    for label, text in stage.rows:
        heading = label or heading
        if heading in REPEATED_ROWS:
            yield label, text


def _summarize_stage(stage: Outcome) -> str:
    early = ["stopped early"] if stage.tags.get("ripieno.stopped_early") == "true" else []
    tested = {name: value for name, value in stage.metrics.items() if name.startswith("test_")}
    metrics = [format_headline(tested)] if tested else []
    if ratio := stage.tags.get("ripieno.compression_ratio"):
        is_kept = stage.tags["ripieno.compression"] == "uncompressed"
        comparison = f" than {baseline}" if (baseline := stage.tags.get("ripieno.compression_baseline")) else ""
        metrics.append("source kept" if is_kept else f"{ratio} times smaller{comparison}")
    table = [text for label, text in stage.rows if label == "predictions"]
    notes = [f"; {label} {text}" for label, text in stage.rows if label in ("metric", "fedlaw kept rounds")]
    return ", ".join([f"{stage.run}: {stage.outcome}", *early, *metrics, *table]) + "".join(notes)
