# Training from Parquet files, which the workers on one host memory-map and share.
#   python -m examples.arrow.task                 # writes the files
#   ripieno run examples/arrow/train.yaml
task: examples.arrow.task:FashionMnist

train:
  workers: 2
  batch_size: 64
  quorum: dynamic
  optimizer: {name: sgd, lr: 0.05, momentum: 0.9}
  epochs: 1

resources: {per_worker: {cpu: 1}}
tracking: {experiment: fashion-mnist}
seed: 0
