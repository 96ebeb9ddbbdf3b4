"""Fashion-MNIST from its four IDX files: 28x28 images of ten kinds of clothing."""

from __future__ import annotations

import gzip
import struct
import zlib
from math import prod
from pathlib import Path

import torch
from torch import Tensor

from ripieno._shared.run_logging.data_files import report_data_files
from ripieno._shared.uri_detection import describe_uri
from ripieno.trainers.data.image_dataset import Images
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tasks.dataset_splits import Split

_UNSIGNED_BYTE = 0x08
_PIECE_BYTES = 1 << 20


CLASSES = 10
VALIDATION = 5_000  # the last training images; the file is in random order
MEAN, DEVIATION = 72.88, 90.00  # of the training pixels


def fashion_mnist(split: Split, folder: Path) -> Images:
    """Load a split of Fashion-MNIST: 55,000 training, 5,000 validation or 10,000 test images.

    Args:
        split: The split to load.
        folder: Folder with {train,t10k}-{images-idx3,labels-idx1}-ubyte.gz.

    Returns:
        Normalized images [1, 28, 28] with labels 0 to 9.

    Raises:
        DataInvalid: A file is missing, damaged or has unexpected contents.

    Cost: 0.25 s and 47 MB for training or validation.

    Source: Xiao, Rasul, Vollgraf 2017, arXiv:1708.07747; MIT license.
    """
    if why := describe_uri(folder):
        raise DataInvalid("folder", why)
    prefix = "t10k" if split is Split.TEST else "train"
    images_file, labels_file = folder / f"{prefix}-images-idx3-ubyte.gz", folder / f"{prefix}-labels-idx1-ubyte.gz"
    report_data_files([images_file, labels_file])
    pixels, labels = read_idx(images_file, dimensions=3), read_idx(labels_file, dimensions=1)
    if pixels.shape[1:] != (28, 28):
        raise DataInvalid(str(images_file), f"holds images of shape {list(pixels.shape[1:])}; expected 28 x 28")
    if len(labels) != len(pixels) or int(labels.max()) >= CLASSES:
        raise DataInvalid(
            str(labels_file),
            f"holds {len(labels):,} labels up to {int(labels.max())} for {len(pixels):,} images, but must hold one "
            f"label per image, each below {CLASSES}; download it again",
        )
    if split is Split.TRAIN:
        pixels, labels = pixels[:-VALIDATION], labels[:-VALIDATION]
    elif split is Split.VALIDATION:
        pixels, labels = pixels[-VALIDATION:].clone(), labels[-VALIDATION:].clone()
    return Images(pixels, labels.long(), MEAN, DEVIATION)


def read_idx(path: Path, dimensions: int) -> Tensor:
    """Read a non-empty uint8 array with `dimensions` >= 1 dimensions.

    Layout: 0, 0, type 0x08, number of dimensions; the sizes as big-endian uint32; the bytes in row-major order.

    Raises:
        DataInvalid: The file is missing, not gzip, of the wrong length, or has another type or number of dimensions.
    Cost: 0.25 s for 60,000 images of 28x28.
    Source: yann.lecun.com/exdb/mnist, "the IDX file format".
    """
    try:
        with gzip.open(path) as file:
            magic = file.read(4)
            if magic != bytes([0, 0, _UNSIGNED_BYTE, dimensions]):
                expected = f"0000 08{dimensions:02x}"
                raise DataInvalid(
                    str(path),
                    f"is not the expected IDX file: it begins with {magic.hex(' ', 2)} instead of {expected}"
                    "; download it again",
                )
            header = file.read(4 * dimensions)
            shape = struct.unpack(f">{dimensions}I", header) if len(header) == 4 * dimensions else (0,)
            size = prod(shape)
            data = bytearray()
            # never allocate from the header's size alone
            while len(data) <= size and (piece := file.read(_PIECE_BYTES)):
                data += piece
    except FileNotFoundError:
        raise DataInvalid(str(path), "there is no such file") from None
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise DataInvalid(str(path), f"is damaged or truncated ({error}); download it again") from error
    except OSError as error:
        raise DataInvalid(str(path), f"cannot be read ({error.strerror or error})") from error
    if size == 0 or len(data) != size:
        found = "more" if len(data) > size else f"{len(data):,}"
        raise DataInvalid(
            str(path), f"should hold {size:,} bytes (shape {list(shape)}), but holds {found}; download it again"
        )
    return torch.frombuffer(data, dtype=torch.uint8).view(shape)
