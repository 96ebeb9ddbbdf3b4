"""Knowledge distillation: a small MLP learns from the class probabilities of a 200-tree forest."""

import torch
from sklearn.ensemble import ExtraTreesClassifier
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from ripieno import Split, Task
from ripieno.data import digits


class Student(Task):
    def model(self, width: int = 16):
        return nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Linear(width, 10))

    def data(self, split: Split):
        """Return images, labels and the teacher's probabilities, which are out-of-bag for the training split."""
        forest = ExtraTreesClassifier(200, bootstrap=True, oob_score=True, random_state=0)
        forest.fit(*self.load_images(Split.TRAIN))
        images, labels = self.load_images(split)
        teacher = forest.oob_decision_function_ if split is Split.TRAIN else forest.predict_proba(images)
        return TensorDataset(images, labels, torch.tensor(teacher, dtype=torch.float32))

    def load_images(self, split: Split):
        images, labels = zip(*digits(split), strict=True)
        return torch.stack(images).flatten(1), torch.tensor(labels)

    def loss(self, model, batch):
        images, labels, teacher = batch
        logits = model(images)
        return 0.3 * cross_entropy(logits, labels) + 0.7 * cross_entropy(logits, teacher)

    def metrics(self, model, batch):
        return {"accuracy": (model(batch[0]).argmax(1) == batch[1]).double().mean()}
