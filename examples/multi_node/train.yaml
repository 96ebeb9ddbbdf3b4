# Fine-tune DistilGPT-2 on three hosts. One worker is slow, and a host may be lost. See README.md.
task: examples.multi_node.task:FineTuning

train:
  workers: {min: 2, max: 3}  # training continues with two
  model: {blocks: 2}         # the last two of six, 14 million parameters; null trains all 82 million
  batch_size: 2              # windows of 64 tokens
  optimizer: {name: adamw, lr: 0.0002}
  clip_norm: 1.0
  epochs: 0.08               # 68 gradients
  evaluate_every: {epochs: 0.02}

inject: {slow: {worker: 0, factor: 3}}   # for the demonstration: remove it for real work
resources: {per_worker: {cpu: 2}}        # give a worker more than half of a host's CPUs, or `gpu: 1`
evaluation_batch_size: 10
tracking: {experiment: multi-node}
seed: 0
