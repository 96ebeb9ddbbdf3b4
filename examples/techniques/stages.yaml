# Train on noisy labels, estimate the label noise from the model's predictions, and train a new model that corrects it.
#   ripieno run examples/techniques/stages.yaml
task: examples.techniques.stages:NoisyDigits
train: {workers: 2, quorum: full, batch_size: 32, epochs: 10, optimizer: {name: adamw, lr: 0.003}}
then:
  - predict: {workers: 2, split: train}
  - task: examples.techniques.stages:Rent
    previous: input   # start from new weights, and read the predictions through Task.previous
    train: {workers: 2, quorum: full, batch_size: 32, epochs: 10, optimizer: {name: adamw, lr: 0.003}}
