"""The arrays of Flower's messages, against NumPy's own reader and writer."""

from io import BytesIO

import numpy as np
import pytest
from numpy.lib import format as npy

from ripieno.trainers.tasks.flower.npy_encoding import decode_npy, encode_npy

GRID = np.arange(24).reshape(2, 3, 4)
ARRAYS = {
    "float32": GRID.astype(np.float32),
    "float16": GRID.astype(np.float16),
    "bool": GRID % 3 == 0,
    "transposed": GRID.T,
    "strided": GRID[:, ::2],
    "scalar": np.array(7),
    "empty": np.zeros((0, 3)),
}


def save(array, version=None):
    file = BytesIO()
    npy.write_array(file, array, version)
    return file.getvalue()


@pytest.mark.parametrize("array", ARRAYS.values(), ids=ARRAYS)
def test_encoding_gives_numpys_bytes(array):
    assert encode_npy(array) == save(array.copy(order="C"))


@pytest.mark.parametrize("version", [(1, 0), (2, 0)])
@pytest.mark.parametrize("array", ARRAYS.values(), ids=ARRAYS)
def test_decoding_gives_a_writable_copy_of_what_numpy_wrote(array, version):
    decoded = decode_npy(save(array, version))
    np.testing.assert_array_equal(decoded, array, strict=True)
    assert decoded.flags.writeable
    assert decoded.flags.c_contiguous


@pytest.mark.parametrize(
    ("data", "cause"), [(save(GRID)[:-1], "smaller"), (save(np.array([{}])), "OBJECT")], ids=["truncated", "pickled"]
)
def test_invalid_data_is_rejected(data, cause):
    with pytest.raises(ValueError, match=cause):
        decode_npy(data)
