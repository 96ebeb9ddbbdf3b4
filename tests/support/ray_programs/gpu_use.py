"""A record of the pretended GPUs that Ray has given to a task, in the file that GPU_USE names."""

import json
import os
import time
from contextlib import contextmanager
from pathlib import Path

import ray


@contextmanager
def note_gpus():
    began_s = time.time()
    yield
    use = [os.environ.get("RIPIENO_RUN"), os.environ.get("NODE"), ray.get_gpu_ids(), began_s, time.time()]
    with Path(os.environ["GPU_USE"]).open("a") as file:
        file.write(json.dumps(use) + "\n")
