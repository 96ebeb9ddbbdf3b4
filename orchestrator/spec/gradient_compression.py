"""The `compression` option: one of the registered codecs."""

from __future__ import annotations

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.spec.schema_generation import add_choices
from ripieno.orchestrator.spec.shared_sections import OneOf
from ripieno.trainers.gradient_compression import CODECS


@add_choices(CODECS)
class Compression(OneOf):
    """Codec for the workers' results. The compression error is added to the next result (error feedback)."""

    @property
    def delays(self) -> bool:
        """See `trainers.gradient_compression.codec_interface.Codec`."""
        return CODECS[self.name].delays

    @property
    def settings(self) -> dict[str, Json]:
        """Name and options, as `trainers.gradient_compression.make_codec` takes them."""
        return {"name": self.name, **self.options.model_dump()}
