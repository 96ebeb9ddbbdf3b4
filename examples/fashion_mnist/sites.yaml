# Real sites: docs/pages/cross-silo.md. Certificates first: ripieno certs init certificates --host HOST --site north …
# Then: ripieno run examples/fashion_mnist/sites.yaml --serve HOST:PORT
task: examples.fashion_mnist.task:FashionMnist
federate:
  clients: sites
  workers: 3          # sites that are expected; the first round waits half a minute for them
  min_workers: 2      # with fewer the run pauses
  rounds: 20
  aggregation: fedlaw
serve:
  sites: [north, south, west]
  certificates: certificates
times: {patience_s: 3600}
