# Fine-tune DistilGPT-2 on three hosts. One worker is slow, and a host may be lost. See README.md.
task: examples.multi_node.task:FineTuning

train:
  workers: {min: 2, max: 3}  # training continues if one of the three is lost
  model: {blocks: 2}         # the last two of six, 14 million parameters; null trains all 82 million
  batch_size: 2              # sequences of 64 tokens, per worker
  optimizer: {name: adamw, lr: 0.0002}
  clip_norm: 1.0
  epochs: 0.08               # 68 batches
  evaluate_every: {epochs: 0.02}

inject: {slow: {worker: 0, factor: 3}}   # demo: make one worker three times slower
resources: {per_worker: {cpu: 2}}        # 2 of a host's 3 CPUs, so each host gets one worker; or gpu: 1
evaluation_batch_size: 10
tracking: {experiment: multi-node}
seed: 0
