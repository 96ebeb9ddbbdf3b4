# A Ray cluster on AWS, started with `ray up`. From the repository's root, with Ripieno installed:
#
#   pip install boto3 && pip wheel --no-deps --wheel-dir dist . && ray get-auth-token --generate
#   ray up deploy/ray-up.yaml
#   ray dashboard deploy/ray-up.yaml      # in another terminal: forwards port 8265 to the cluster
#   RAY_ADDRESS=http://localhost:8265 ray job submit --working-dir . -- python -m ripieno run \
#     examples/fashion_mnist/train.yaml --name fashion --resume --set state=/home/ubuntu/runs
#   ray down deploy/ray-up.yaml           # stops the machines but keeps their disks, with the runs
#
# Change region, ImageId and both InstanceTypes. For another cloud, change `provider` and each `node_config`.
cluster_name: ripieno
provider:
  type: aws
  region: eu-central-1
auth: {ssh_user: ubuntu}

max_workers: 4             # upper limit for the autoscaler
head_node_type: head
available_node_types:
  head:                    # coordinates and stores the runs; has no workers
    resources: {CPU: 0}
    node_config:
      InstanceType: m7i.xlarge
      # Ubuntu 24.04; its id in your region: aws ssm get-parameter --query Parameter.Value --name
      #   /aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id
      ImageId: &image ami-00000000000000000
      BlockDeviceMappings: &disk [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 200, VolumeType: gp3}}]
  worker:
    min_workers: 2
    max_workers: 4
    resources: {}          # detected automatically
    node_config:
      InstanceType: m7i.2xlarge      # for GPUs, g6.2xlarge and an image with NVIDIA's driver
      ImageId: *image
      BlockDeviceMappings: *disk

file_mounts:
  /home/ubuntu/.ray/auth_token: ~/.ray/auth_token
  /home/ubuntu/ripieno/constraints.txt: constraints.txt
  /home/ubuntu/ripieno/dist: dist
initialization_commands:
  - echo 'export RAY_AUTH_MODE=token PATH=$HOME/ripieno/.venv/bin:$PATH' >>~/.bashrc
setup_commands:
  - sudo snap install --classic astral-uv    # Ubuntu 24.04 has an older Python
  - uv venv --seed --allow-existing --python 3.14 ~/ripieno/.venv
  - ~/ripieno/.venv/bin/pip install --quiet --constraint ~/ripieno/constraints.txt ~/ripieno/dist/ripieno-*.whl boto3
head_setup_commands: []
