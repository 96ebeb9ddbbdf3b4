# Sharded training: the processes of one worker train the model together with DeepSpeed ZeRO.
#   ripieno run examples/gpt/train_deepspeed.yaml
task: examples.gpt.task:Bytes

train:
  workers: 1                 # each worker is a group of processes with one sharded copy of the model
  trainer: {deepspeed: {stage: 2}}     # ZeRO stage 1, 2 or 3; or trainer: fsdp, or trainer: ddp
  batch_size: 12             # samples per step, split across the processes
  local_steps: 10            # optimizer steps before the workers' weights are averaged
  quorum: full
  optimizer: {name: adamw, lr: 0.001}
  clip_norm: 1.0
  epochs: 0.036              # 100 steps, two minutes on two cores
  evaluate_every: {epochs: 0.018}

resources: {per_worker: {cpu: 2}}      # two processes; gpu: 8 would start eight, one per GPU
tracking: {experiment: gpt}
seed: 0
