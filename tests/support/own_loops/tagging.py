"""A tagger with transformers' own loss, on a data set that decodes each sample when it is read."""

from random import Random
from unittest.mock import patch

import torch
import transformers
from torch.utils.data import Dataset, get_worker_info

from ripieno._shared.pass_planning.pass_estimation import PassCost
from ripieno.distributed import init_process_group
from ripieno.huggingface import BalancedTrainer
from tests.support.own_loops.fine_tuning import WORDS, make_tagger, pad


class Sentences(Dataset):
    decoded = 0

    def __len__(self):
        return 170

    def __getitem__(self, index):
        self.decoded += get_worker_info() is None
        random = Random(index)
        return {"input_ids": random.choices(range(1, WORDS), k=min(400, 4 + int(random.lognormvariate(3.6, 0.9))))}


def train(**balancing):
    if balancing.get("backup"):
        init_process_group()
    torch.manual_seed(0)
    model = make_tagger()
    padding = []
    model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: padding.append(inputs[0].eq(0).sum()))
    args = transformers.TrainingArguments(
        "out", use_cpu=True, per_device_train_batch_size=16, num_train_epochs=2, optim="sgd", learning_rate=0.1,
        dataloader_num_workers=1, save_strategy="no", disable_tqdm=True, report_to=[],
    )  # fmt: skip
    data = Sentences()
    with patch.object(PassCost, "observe"):  # the passes of so small a model have hardly more than their fixed cost
        (BalancedTrainer if balancing else transformers.Trainer)(model, args, pad, data, **balancing).train()
    return {"weights": model.state_dict(), "decoded": data.decoded, "padding": int(sum(padding))}
