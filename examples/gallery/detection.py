"""Object detection: find up to three rectangles in a noisy image. Source: Zhou et al. 2019, CenterNet."""

import torch
from torch import nn
from torch.nn import functional

from ripieno import Each, Split, Task, Total, Weighted

SIDE, STRIDE = 32, 4


def compute_iou(boxes, others):
    """Return the intersection over union [n, m] of boxes given as (center x, center y, width, height)."""
    (centers, sizes), (other_centers, other_sizes) = boxes[:, None].split(2, -1), others.split(2, -1)
    low = torch.maximum(centers - sizes / 2, other_centers - other_sizes / 2)
    intersection = (torch.minimum(centers + sizes / 2, other_centers + other_sizes / 2) - low).clamp(min=0).prod(-1)
    return intersection / (sizes.prod(-1) + other_sizes.prod(-1) - intersection)


class Rectangles(Task):
    def model(self, width: int = 24):
        """Build a CNN with the output [5, 8, 8]. Each cell has a logit for an object's center, and that box."""
        layers = [nn.Conv2d(1, width, 4, 2, 1), nn.ReLU(), nn.Conv2d(width, width, 4, 2, 1), nn.ReLU()]
        return nn.Sequential(*layers, nn.Conv2d(width, width, 3, padding=1), nn.ReLU(), nn.Conv2d(width, 5, 1))

    def data(self, split: Split):
        rng, samples = torch.Generator().manual_seed(list(Split).index(split)), []
        pixels = torch.stack(torch.meshgrid(*[torch.arange(SIDE) + 0.5] * 2, indexing="xy"), dim=-1)
        for index in range(1000 if split is Split.TRAIN else 200):
            boxes = torch.rand(index % 4, 4, generator=rng) * torch.tensor([24, 24, 6, 6]) + torch.tensor([4, 4, 5, 5])
            inside = ((pixels[:, :, None] - boxes[:, :2]).abs() < boxes[:, 2:] / 2).all(3).sum(2)
            samples.append(((inside + 0.2 * torch.randn(SIDE, SIDE, generator=rng))[None], boxes))
        return samples

    def collate(self, samples):
        return torch.stack([image for image, _ in samples]), [boxes for _, boxes in samples]

    def loss(self, model, batch):
        maps, boxes = model(batch[0]), torch.cat(batch[1]) / STRIDE
        image = torch.cat([targets.new_full((len(targets),), n).long() for n, targets in enumerate(batch[1])])
        x, y = boxes[:, :2].long().T
        centers = torch.zeros_like(maps[:, 0]).index_put((image, y, x), maps.new_ones(()))
        total = functional.binary_cross_entropy_with_logits(maps[:, 0], centers, reduction="sum")
        total += (maps[image, 1:, y, x] - torch.cat([boxes[:, :2].frac(), boxes[:, 2:]], dim=1)).abs().sum()
        return Weighted.of_sums(total, len(maps))

    def predict(self, model, batch, threshold: float = 0.3):
        """Return each image's boxes and scores, best first: the local maxima of the center map."""
        maps, detections = model(batch[0]).cpu(), {"boxes": [], "scores": []}
        scores = maps[:, 0].sigmoid()
        peaks = (scores == functional.max_pool2d(scores, 3, 1, 1)) & (scores > threshold)
        for image_map, score_map, mask in zip(maps, scores, peaks, strict=True):
            top_scores, order = score_map[mask].sort(descending=True, stable=True)
            boxes = image_map[1:, mask].T + functional.pad(mask.nonzero().flip(1), (0, 2))
            detections["boxes"].append(STRIDE * boxes[order])
            detections["scores"].append(top_scores)
        return detections

    def metrics(self, model, batch):
        detections, hits = self.predict(model, batch, threshold=0.05), []
        for boxes, truth in zip(detections["boxes"], batch[1], strict=True):
            unmatched = torch.ones(len(truth) + 1)
            for overlaps in functional.pad(compute_iou(boxes, truth.cpu()), (0, 1)):
                overlap, match = (overlaps * unmatched).max(0)
                hits.append(bool(overlap >= 0.5))
                unmatched[match] *= not hits[-1]
        scores, objects = Each(torch.cat(detections["scores"])), Total(torch.tensor(sum(map(len, batch[1]))))
        return {"scores": scores, "hits": Each(torch.tensor(hits, dtype=torch.float32)), "objects": objects}

    def summary(self, metrics):
        """Return the average precision at an IoU threshold of 0.5."""
        hits = metrics["hits"][metrics["scores"].argsort(descending=True, stable=True)]
        return {"ap": (hits * hits.cumsum(0) / torch.arange(1, len(hits) + 1)).sum() / max(metrics["objects"], 1)}
