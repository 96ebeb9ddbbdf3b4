"""Actors in a placement group: `group_actors.py ACTORS`."""

import sys
import time

import ray
from gpu_use import note_gpus
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy


@ray.remote(num_gpus=1)
class Part:
    def add(self, number):
        with note_gpus():
            time.sleep(2)
            return sum(range(100 * number))


count = int(sys.argv[1])
strategy = PlacementGroupSchedulingStrategy(ray.util.placement_group([{"GPU": 1, "CPU": 1}] * count))
parts = [Part.options(scheduling_strategy=strategy).remote() for _ in range(count)]
print("result:", ray.get([part.add.remote(number) for number, part in enumerate(parts)]))
