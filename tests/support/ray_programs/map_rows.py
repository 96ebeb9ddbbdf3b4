"""Ray Data with a stage on CPUs and one on a GPU."""

import ray
from gpu_use import note_gpus


class Square:
    def __call__(self, batch):
        with note_gpus():
            return {"id": batch["id"] ** 2}


rows = ray.data.range(40, override_num_blocks=4).map(lambda row: {"id": row["id"] + 1})
squares = rows.map_batches(Square, num_gpus=1, batch_size=10, compute=ray.data.ActorPoolStrategy(size=1))
print("result:", sum(int(row["id"]) for row in squares.take_all()))
