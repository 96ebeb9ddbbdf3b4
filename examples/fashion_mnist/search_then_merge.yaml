# Fine-tune one model in eight ways, then compare a greedy soup, Model Stock, WiSE-FT and a weighted ensemble on clean
# and corrupted images.
#   ripieno run examples/fashion_mnist/search_then_merge.yaml
task: examples.fashion_mnist.corrupted:Corrupted

train:                             # the base model of the trials and of the merge
  workers: 2
  quorum: full
  optimizer: {name: sgd, lr: 0.05, momentum: 0.9}
  epochs: 2

then:
  - search:
      workers: 2
      method: random
      trials: 8
      epochs: 1
      optimizer: {name: adam, lr: 0.001}
      space:
        optimizer.lr: {log: [0.0005, 0.003]}
        batch_size: {choice: [64, 128]}
      confirm: null                # no retraining: merge the trials as they are
      keep: 8                      # save the weights of all eight trials
  - merge:
      workers: 2
      method:
        - greedy_soup
        - model_stock
        - wise_ft: {alpha: [0.25, 0.5, 0.75, 1.0]}
        - ensemble: {weights: auto}
      registered_as: fashion-mnist@champion # register the winner in MLflow as models:/fashion-mnist@champion

resources: {per_worker: {cpu: 1}}
tracking: {experiment: fashion-mnist}
seed: 0
