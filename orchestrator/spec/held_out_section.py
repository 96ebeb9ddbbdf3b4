"""The preflight checks' findings about a run's splits. The run's spec stores them; users never write them."""

from __future__ import annotations

from operator import not_

from pydantic import Field

from ripieno.orchestrator.spec.shared_sections import Section


class TrainedSamples(Section):
    """Samples that a model was trained on.

    Attributes:
        owner: What they are, such as "the training split of task:Digits".
        count: Their number.
        hashes: The hashes of a random part of them, as by `SampleHashes.encode`.
        clients: If each client kept some from training, the settings that chose those.
        run: The earlier run that trained on them, or "".
        stage: The first stage of a chain whose model has seen them.
    """

    owner: str
    count: int
    hashes: str
    clients: str = ""
    run: str = ""
    stage: int = 0

    @property
    def name(self) -> str:
        return f"{self.owner} in run {self.run}" if self.run else self.owner


class HeldOut(Section):
    """The findings for all stages of a run. See `SplitOptions`.

    Attributes:
        seed: The default of `data_seed`.
        proxy_samples: The largest proxy set of the run's federations, and of those that its models come from.
        scores_proxy: The proxy set stays in the validation split. Only a migration sets it, to keep a run's splits.
        proxy_in_test: The tasks whose test split shares samples with their validation split.
        unscored: By task, the splits that repeat its training split.
        trained: What the run's model and its ancestors train on. It is stored in the run's folder alone, because it
            would show a reader of MLflow whether a sample was among them.
    """

    seed: int = Field(default=0, ge=0, lt=2**63)
    proxy_samples: int = Field(default=0, ge=0)
    scores_proxy: bool = Field(default=False, exclude_if=not_)
    proxy_in_test: list[str] = Field(default=[])
    unscored: dict[str, list[str]] = Field(default={})
    trained: list[TrainedSamples] = Field(default=[], exclude=True, repr=False)

    def __eq__(self, other: object) -> bool:
        """Compare what a spec stores."""
        return isinstance(other, HeldOut) and self.model_dump() == other.model_dump()

    __hash__ = Section.__hash__

    def is_default(self) -> bool:
        return self == HeldOut()

    def end_at(self, stage: int) -> HeldOut:
        """Return the findings without the samples that only later stages train on."""
        return self.model_copy(update={"trained": [samples for samples in self.trained if samples.stage <= stage]})
