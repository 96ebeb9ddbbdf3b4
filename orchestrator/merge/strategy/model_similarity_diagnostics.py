"""Merge diagnostics: cosine similarities of the sources, and test predictions of the best source and the merge."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import Ref, WorkResult
from ripieno.orchestrator.merge.strategy.candidate_model import MergeEntry
from ripieno.orchestrator.merge.strategy.source_models import MergeRequest

COSINES, BEFORE, AFTER = "cosines", "before", "after"
"""Names of the diagnostics: pairwise source cosines, and test predictions of the best source and of the merge."""

MAX_COMPARED = 64
"""Maximum number of sources whose cosines are computed."""


class MergeDiagnostics(Struct, rename={"pending": "todo", "outputs": "seen"}):
    """The diagnostics in progress.

    Attributes:
        pending: Work not yet requested.
        left: Number of unfinished diagnostics.
        outputs: Outputs of the successful ones, by name.
    """

    pending: list[MergeRequest] = []
    left: int = 0
    outputs: dict[str, Ref] = {}

    @classmethod
    def begin(
        cls, sources: Sequence[MergeEntry], base: Ref, before: MergeEntry, after: MergeEntry, samples: int
    ) -> MergeDiagnostics:
        """Queue the diagnostics. `base` may be NONE. With 0 test `samples`, predictions are skipped."""
        compared = {f"source.{number}": source.weights for number, source in enumerate(sources[:MAX_COMPARED])}
        inputs = compared | ({"base": base} if base else {})
        todo = [MergeRequest(COSINES, "cosines", inputs, {"sources": len(compared)})]
        span = {"split": "test", "start": 0, "count": samples, "optional": True}
        for name, entry in ((BEFORE, before), (AFTER, after)) if samples else ():
            todo.append(MergeRequest(name, "predict", {"weights": entry.weights}, {**span, "model": entry.arguments}))
        return cls(todo, len(todo))

    def record_result(self, name: str, completed: WorkResult) -> None:
        self.left -= 1
        for ref in completed.result.outputs.values():
            self.outputs[name] = ref

    def list_live_refs(self) -> Iterator[Ref]:
        yield from self.outputs.values()
        for need in self.pending:
            yield from need.inputs.values()
