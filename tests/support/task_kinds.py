"""A task of each kind that Ripieno ships, on the files of `raw_input_tasks`."""

import lightning
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from ripieno import Split, Task
from ripieno.lightning import LightningTask
from tests.support import raw_input_tasks as raw
from tests.support.huggingface_tasks import WORDS
from tests.support.raw_input_tasks import CLASSES

Table, Text, Image, Audio = raw.Table, raw.Text, raw.Image, raw.Audio
Functions = Task.from_functions(model=Table().model, data=Table().data)


class Mappings(Table):
    def data(self, split):
        table = super().data(split)
        return [{"level": table[index][1], "features": table[index][0]} for index in range(len(table))]

    def loss(self, model, batch):
        return cross_entropy(model(batch["features"]), batch["level"])

    def select_batch_targets(self, batch):
        return batch["level"]


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 3))

    def forward(self, features):
        return self.network(features)

    def score(self, features):
        return self(features)

    def training_step(self, batch, batch_idx):
        return cross_entropy(self.score(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        scores = self.score(batch[0])
        self.log("val_loss", cross_entropy(scores, batch[1]))
        self.log("val_accuracy", (scores.argmax(1) == batch[1]).double().mean())


class DataModule(lightning.LightningDataModule):
    def train_dataloader(self):
        return DataLoader(Table().data(Split.TRAIN))

    def val_dataloader(self):
        return DataLoader(Table().data(Split.VALIDATION))

    def test_dataloader(self):
        return DataLoader(Table().data(Split.TEST))


class Lightning(LightningTask):
    module, data_module = Module, DataModule


class Adapter(Text):
    def model(self):
        from peft import LoraConfig, get_peft_model

        return get_peft_model(super().model(), LoraConfig(task_type="SEQ_CLS", r=2))


class Annotated(Text):
    """Adds the labels of every other head. Each word is one token."""

    classes = ()

    def data(self, split):
        return [row | self.annotate(row["text"].split(), row["label"]) for row in super().data(split)]

    def annotate(self, words, label):
        level = CLASSES.index(label)
        answer = ("bad", "fine", "good")[level]
        return {
            "question": "a film",
            "level": float(level),
            "levels": [level + 1.5, -2.0 * level],
            "topics": [*CLASSES[: level + 1]],
            "words": words,
            "tags": [label] * len(words),
            "answer": answer,
            "masked": " ".join([*words, "[MASK]"]),
            "unmasked": [-100] * len(words) + [WORDS.index(answer)],
            "sentence": " ".join([*words, answer]),
            "start_positions": 2,
            "end_positions": 1 + len(words),
        }


class Pairs(Annotated):
    text, classes = ("question", "text"), CLASSES


class Regression(Annotated):
    target = "level"


class TwoValues(Annotated):
    target = "levels"


class MultiLabel(Annotated):
    target, classes = "topics", CLASSES


class Tagging(Annotated):
    head, text, target, classes = "AutoModelForTokenClassification", ("words",), "tags", CLASSES


class Answering(Annotated):
    head, text = "AutoModelForQuestionAnswering", ("question", "text")


class Masked(Annotated):
    head, text, target = "AutoModelForMaskedLM", ("masked",), "unmasked"


class Causal(Annotated):
    checkpoint, head, text = "gpt", "AutoModelForCausalLM", ("sentence",)
    generation = {"max_new_tokens": 2, "do_sample": False}  # noqa: RUF012


class Seq2Seq(Annotated):
    checkpoint, head, target = "t5", "AutoModelForSeq2SeqLM", "answer"
    generation = Causal.generation


class Chat(raw.Chat):
    generation = Causal.generation

    def data(self, split):
        turns = (("user", "text"), ("assistant", "answer"))
        rows = Annotated().data(split)
        return [{"messages": [{"role": role, "content": row[name]} for role, name in turns]} for row in rows]
