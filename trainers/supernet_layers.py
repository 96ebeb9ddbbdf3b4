"""The name of `ripieno.layers` in release 0.1.0."""

from ripieno.trainers.models.supernet_layers import Choice, Skippable, SlicedConv2d, SlicedLinear

__all__ = ["Choice", "Skippable", "SlicedConv2d", "SlicedLinear"]
