"""A subset of tensors, such as `random_split` returns, gives a DataLoader's batches without reading single samples."""

import pytest
import torch
from torch.utils.data import Subset, TensorDataset, default_collate, random_split

from ripieno.trainers.data.batch_collation import load_batch
from ripieno.trainers.data.image_dataset import Images

PIXELS = torch.randint(256, (40, 3, 5), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
WHOLE = [TensorDataset(PIXELS.float(), torch.arange(40), PIXELS[:, 0, 0] > 99), Images(PIXELS, torch.arange(40), 7, 9)]
ROWS = torch.tensor([4, 0, 4, 2])


@pytest.mark.parametrize("whole", WHOLE, ids=["tensors", "images"])
@pytest.mark.parametrize(
    "select",
    [
        lambda whole: random_split(whole, [30, 10], torch.Generator().manual_seed(0))[1],
        lambda whole: Subset(whole, range(-5, 0)),
        lambda whole: Subset(whole, torch.arange(3, 40, 5)),
        lambda whole: Subset(Subset(whole, torch.arange(10, 30).numpy()), [5, -1, 3, 3, 0]),
    ],
)
def test_the_batch_is_gathered_at_once(monkeypatch, whole, select):
    subset = select(whole)
    expected = default_collate([subset[row] for row in ROWS.tolist()])
    monkeypatch.delattr(type(whole), "__getitem__")
    found = load_batch(subset, ROWS)
    assert type(found) is list
    torch.testing.assert_close(found, expected, rtol=0, atol=0, check_stride=True)


def test_subclasses_still_read_each_sample():
    class Doubled(TensorDataset):
        def __getitem__(self, index):
            return (2 * self.tensors[0][index],)

    assert load_batch(Subset(Doubled(torch.arange(9)), range(4, 9)), ROWS)[0].tolist() == [16, 8, 16, 12]


@pytest.mark.parametrize("whole", WHOLE, ids=["tensors", "images"])
def test_a_sample_beyond_the_end_is_an_index_error(whole):
    with pytest.raises(IndexError):
        load_batch(Subset(whole, [0, 1, 2, 3, 40]), ROWS)
