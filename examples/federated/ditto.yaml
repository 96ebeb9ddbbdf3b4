task: examples.federated.ditto:Ditto
federate:
  workers: 2
  clients: 10
  partition: {dirichlet: {alpha: 0.3}}
  local: {batch_size: 16}
  aggregation: fedavg
  personal: ["personal.*"]
