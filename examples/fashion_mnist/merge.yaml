# Merge four fine-tunes of one base model with several methods, and keep the best on validation data.
#   ripieno run examples/fashion_mnist/merge.yaml
task: examples.fashion_mnist.task:FashionMnist

merge:
  workers: 2
  parents:                   # trains the models to merge; for your own, use sources: [run:RUN, x.safetensors, …]
    count: 4
    start_epochs: 1          # epochs of the shared base model
    epochs: 1                # epochs of each fine-tune, each with its own data order
    optimizer: {name: adam, lr: 0.002}
  method:                    # every method, and every listed option value, is tried
    - uniform
    - greedy_soup
    - model_stock
    - task_arithmetic: {alpha: [0.15, 0.25, 0.35]}
    - ties: {density: [0.2, 0.5], alpha: 1.0}
    - iso_c: {alpha: [0.5, 1.0]}
    - atlas: {steps: 100}
    - ensemble:              # averages predictions, so it is as large as all four models
        weights: auto        # tries equal weights, fitted weights and the best fine-tune alone
  metric: accuracy           # picks the winner on validation data, never on test data

resources: {per_worker: {cpu: 1}}
tracking: {experiment: fashion-mnist}
seed: 0
