"""Tasks on raw files of four kinds. Their classes are not in alphabetical order, and some labels are noise."""

from pathlib import Path

import numpy as np
import pandas as pd
import torch
from torch import nn

from ripieno import Split, Task
from ripieno.data import ArrowData, read_table
from ripieno.huggingface import HuggingFaceTask

CLASSES = ("low", "mid", "high")
TEMPLATE = (
    "{% for m in messages %}{{ 'a' if m.role == 'assistant' else 'film' }} {{ m.content }} [EOS] {% endfor %}"
    "{% if add_generation_prompt %}a {% endif %}"
)


def write_files(media=False):
    """Write train.csv, validation.csv and test.csv, and with `media` the images and clips that they name."""
    rng = np.random.default_rng(0)
    for split in Split:
        rows = []
        for number in range(24):
            level, stem = number % 3, f"{split}-{number:02}"
            rows.append(
                {
                    "id": f"{number:05}",
                    "morning": round(100 + 20 * level + rng.normal(0, 4), 2),
                    "evening": int(900 - 50 * level + rng.normal(0, 10)),
                    "text": " ".join([("bad", "fine", "good")[level], *["film"] * int(rng.integers(5))]),
                    "image": f"{stem}.png",
                    "audio": f"{stem}.wav",
                    "label": CLASSES[(level + (number in (7, 20))) % 3],
                }
            )
            if media:
                write_media(stem, level, number, rng)
        pd.DataFrame(rows).to_csv(f"{split}.csv", index=False)


def write_media(stem, level, number, rng):
    """Sizes, color modes, lengths, sampling rates and channels vary."""
    from PIL import Image
    from scipy.io import wavfile

    pixels = rng.integers(80, size=(9 + number % 4, 12, 3)) + 170 * np.eye(3)[level]
    Image.fromarray(pixels.astype("uint8")).convert(("RGB", "RGBA")[number % 2]).save(f"{stem}.png")
    rate = (16_000, 8_000)[number % 2]
    seconds = np.arange(int(rate * rng.uniform(0.01, 0.02))) / rate
    clip = (20_000 * np.sin(2 * np.pi * (300, 1200, 3000)[level] * seconds)).astype("int16")
    wavfile.write(f"{stem}.wav", rate, np.stack([clip, clip], 1) if number % 5 == 0 else clip)


def write_checkpoints():
    """Write tiny image and audio classifiers of five other classes."""
    import transformers as hf

    torch.manual_seed(0)
    small = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    small["id2label"] = dict(enumerate(["car", "bus", "ship", "tram", "plane"]))
    hf.ViTForImageClassification(hf.ViTConfig(image_size=8, patch_size=4, **small)).save_pretrained("vit")
    Path("vit/preprocessor_config.json").write_text(
        '{"image_processor_type": "ViTImageProcessor", "size": 8, "image_mean": [0.2, 0.3, 0.4]}'
    )
    small |= {"conv_dim": [8], "conv_stride": [5], "conv_kernel": [10], "num_conv_pos_embeddings": 4}
    audio = hf.Wav2Vec2Config(mask_time_prob=0, layerdrop=0, classifier_proj_size=16, **small)
    hf.Wav2Vec2ForSequenceClassification(audio).save_pretrained("wav2vec")
    hf.Wav2Vec2FeatureExtractor().save_pretrained("wav2vec")


class Table(Task):
    """Takes its column order, class order and scaling from train.csv as it is now."""

    folder = Path()

    def model(self):
        return nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 3))  # the hidden layer has the head's shape

    def data(self, split):
        train = pd.read_csv(self.folder / "train.csv")
        features = [name for name in train if name in ("morning", "evening")]
        transform, classes = self.fit(train[features]), list(train.label.unique())
        return ArrowData(self.folder / f"{split}.csv", (features, "label"), transform, "cache", classes=classes)

    def fit(self, train):
        mean, deviation = (torch.tensor(values.to_numpy("float32")) for values in (train.mean(), train.std()))
        return lambda x, y: ((x - mean) / deviation, y)


class Unscaled(Table):
    def fit(self, train):
        return None


class ScaledByNumpy(Table):
    def fit(self, train):
        return lambda x, y: (torch.tensor(x.numpy() - train.mean().to_numpy("float32")) / 30, y)


class ScaledInLoss(Unscaled):
    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch[0] / 100), batch[1])


class ScaledInMetrics(ScaledInLoss):
    def metrics(self, model, batch):
        return {"loss": self.loss(model, batch)}


class _Joined(nn.Linear):
    def forward(self, morning, evening):
        return super().forward(torch.stack([morning, evening], dim=1).float() / 500)


class TwoInputs(Task):
    def model(self):
        return _Joined(2, 3)

    def data(self, split):
        return ArrowData(f"{split}.csv", ("morning", "evening", "label"), cache="cache", classes=CLASSES)

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(*batch[:2]), batch[2])

    def metrics(self, model, batch):
        accuracy = (model(*batch[:2]).argmax(1) == batch[2]).double().mean()
        return {"accuracy": accuracy, "loss": self.loss(model, batch)}


class Text(HuggingFaceTask):
    checkpoint, classes = "bert", CLASSES

    def data(self, split):
        return read_table(f"{split}.csv").to_pylist()


class Image(Text):
    checkpoint, head = "vit", "AutoModelForImageClassification"


class Audio(Text):
    checkpoint, head = "wav2vec", "AutoModelForAudioClassification"


class Rotated(Text):
    classes = (*CLASSES[1:], CLASSES[0])


class FromExport(Rotated):
    checkpoint = "exported"


class PreparedInData(Text):
    def data(self, split):
        return pd.read_csv(f"{split}.csv").assign(text=lambda rows: "a " + rows.text).to_dict("records")


class PreparedPerRow(Text):
    def preprocess_row(self, row):
        return {**row, "text": f"a {row['text']}"}


class Chat(HuggingFaceTask):
    checkpoint, head, chat_template = "gpt", "AutoModelForCausalLM", TEMPLATE

    def data(self, split):
        return read_table("chat.jsonl").to_pylist()


class ChatAdapter(Chat):
    def model(self):
        from peft import LoraConfig, get_peft_model

        config = LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", fan_in_fan_out=True)
        return get_peft_model(super().model(), config)
