"""The batches that `BalancedTrainer` runs with `rebatch` in one process, including those of its check."""

import pytest

from tests.scripts.test_rebatch import DATA, make_model, pad

pytestmark = pytest.mark.slow


def list_shapes(folder, column, batch_size, multiple=1):
    transformers = pytest.importorskip("transformers")
    from ripieno.huggingface import BalancedTrainer

    shapes = []

    class Recording(BalancedTrainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            shapes.append(inputs["tokens"].shape)
            return model(inputs["tokens"][:, 0]).square().mean()

    def collate(rows):
        return {"tokens": pad([row[column] for row in rows], multiple)}

    arguments = transformers.TrainingArguments(
        str(folder), per_device_train_batch_size=batch_size, gradient_accumulation_steps=4, num_train_epochs=1,
        remove_unused_columns=False, save_strategy="no", report_to=[], use_cpu=True,
    )  # fmt: skip
    Recording(make_model(), arguments, collate, [{column: row} for row in DATA], rebatch=True).train()
    return shapes


@pytest.mark.parametrize("batch_size", [1, 2])
def test_the_check_of_fixed_lengths_needs_no_larger_batch(tmp_path, batch_size):
    assert max(list_shapes(tmp_path, "input_ids", batch_size, multiple=70)) == (batch_size, 70)


@pytest.mark.parametrize("column", ["input_ids_j", "chosen_ids"])
def test_token_columns_with_other_names_give_the_cost(tmp_path, column):
    assert len(list_shapes(tmp_path, column, 1)) < len(DATA)
