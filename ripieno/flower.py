"""A task for the unchanged clients of a Flower app."""

from ripieno.trainers.tasks.flower.flower_task import FlowerTask

__all__ = ["FlowerTask"]
