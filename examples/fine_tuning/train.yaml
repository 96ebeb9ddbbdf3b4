# LoRA fine-tuning of DistilGPT-2. It takes a few minutes on two cores.
#   ripieno run examples/fine_tuning/train.yaml
#   ripieno export last adapter         # writes the folder `adapter`, for PeftModel.from_pretrained
task: examples.fine_tuning.task:Reference

train:
  workers: 2
  batch_size: 8              # sequences of 64 tokens, per worker
  quorum: full               # every step waits for all workers
  optimizer: {name: adamw, lr: 0.002}
  epochs: 0.25
  evaluate_every: {epochs: 0.125}

resources: {per_worker: {cpu: 1}}
tracking: {experiment: fine-tuning}
seed: 0
