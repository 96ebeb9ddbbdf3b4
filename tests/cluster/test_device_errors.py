"""Recognition of GPU errors in the output of a process."""

import pytest

from ripieno.cluster.device_errors import classify_device_error
from ripieno.cluster.subprocess_supervision import SupervisedCommand

ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"
TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 1, in <module>\n    step()\n'


@pytest.mark.parametrize(
    ("output", "end", "kind"),
    [
        (ECC, "exit 1", "hardware"),
        (f"{TRACEBACK}{ECC}\nCUDA kernel errors might be reported later\nwandb: synced", "exit 1", "hardware"),
        (f"[rank1]: {ECC}\n{TRACEBACK}RuntimeError: Connection closed by peer", "exit 1", "hardware"),
        ("GPU 0000:3b:00.0: GPU has fallen off the bus.", "exit 1", "hardware"),
        ("  what():  CUDA error: unspecified launch failure" + "\nframe #0: c10::Error" * 60, "exit 134", "device"),
        ("torch.AcceleratorError: CUDA error: an illegal memory access was encountered", "exit 1", "device"),
        ("RuntimeError: CUDA error: device-side assert triggered", "exit 1", "user"),
        ("RuntimeError: CUDA error: out of memory", "exit 1", "user"),
        ("torch.OutOfMemoryError: CUDA out of memory.", "exit 1", ""),
        (ECC, "exit 0", ""),
        (ECC, "kill -KILL $$", ""),
        (f"{ECC}\nthe loss is too high", "exit 1", ""),
        (f"{TRACEBACK}{ECC}\n{TRACEBACK}KeyError: 'lr'", "exit 1", ""),
        (f"{TRACEBACK}{ECC}" + "\nstep" * 50, "exit 1", ""),
        (f"{TRACEBACK}ValueError: unknown label 'uncorrectable ECC error'", "exit 1", ""),
    ],
)
def test_only_the_error_that_ends_a_process_is_classified(output, end, kind):
    with SupervisedCommand(["sh", "-c", f'echo "$0" >&2; {end}', output]) as command:
        error = command.wait().device_error
    assert (error and classify_device_error(error)) == kind
