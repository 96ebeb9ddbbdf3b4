# Train an MLP, compress it in several ways, and keep the smallest file that is still accurate enough.
#   ripieno run examples/fashion_mnist/compress.yaml
task: examples.fashion_mnist.perceptron:Perceptron

train:
  workers: 2
  quorum: full
  model: {width: 128}
  batch_size: 128
  optimizer: {name: adam, lr: 0.002}
  epochs: 5

then:
  - compress:
      workers: 2
      max_loss: 0.003              # validation accuracy may drop by 0.3 percentage points
      calibration_samples: 2000
      method:                      # the methods in one entry are combined; each value in a list is tried
        - half
        - {round: {step: [0.25, 0.5, 1.0]}, entropy: {}}
        - {round: {step: [1.0, 2.0, 3.0]}, flexround: {}, entropy: {}}
        - {prune: {density: 0.6}, round: {step: 0.5}, flexround: {}, entropy: {}}
        - {low_rank: {energy: 0.999}, round: {step: 0.7}, flexround: {}, entropy: {}}
      registered_as: small-mlp

resources: {per_worker: {cpu: 1}}
tracking: {experiment: fashion-mnist}
seed: 0
