# Data-parallel training that does not wait for stragglers.
#   ripieno run examples/fashion_mnist/train.yaml
task: examples.fashion_mnist.task:FashionMnist

train:
  workers: 4
  batch_size: 64             # samples per gradient, on each worker
  quorum: dynamic            # how many gradients each step waits for; or full, {static: {k: 3}}, …
  optimizer: {name: sgd, lr: 0.05, momentum: 0.9}   # any torch.optim optimizer and its options
  epochs: 5                  # use 0.2 for a quick try

resources: {per_worker: {cpu: 0.5}}                  # four workers on two cores; add gpu: 1 for a GPU each
tracking: {experiment: fashion-mnist}                # MLflow, in SQLite unless `uri` is set
seed: 0

inject: {slow: {worker: 3, factor: 5}}               # demo: make one worker five times slower
