# Ray, the controller, and MLflow with PostgreSQL and an object store, on one machine. First build the image (see
# Dockerfile) and create the secrets:
#
#   for name in POSTGRES_PASSWORD RAY_AUTH_TOKEN S3_SECRET; do echo "$name=$(openssl rand -hex 32)"; done >deploy/.env
#   docker compose -f deploy/compose.yaml up --detach
name: ripieno

x-ripieno: &ripieno
  image: ripieno:0.7.0
  init: true
  restart: unless-stopped
  shm_size: 2g             # weights and gradients pass through /dev/shm; raise this for large models

x-ray: &ray
  RAY_AUTH_MODE: token
  RAY_AUTH_TOKEN: ${RAY_AUTH_TOKEN:?}

x-s3: &s3
  AWS_ACCESS_KEY_ID: ripieno
  AWS_SECRET_ACCESS_KEY: ${S3_SECRET:?}

services:
  controller:
    <<: *ripieno
    entrypoint: [ripieno-controller]
    stop_grace_period: 2m      # time for runs to save their state
    environment:
      <<: *ray
      RAY_ADDRESS: ray-head:6379
      RIPIENO_DATABASE: postgresql+psycopg://ripieno:${POSTGRES_PASSWORD:?}@postgres/ripieno
      MLFLOW_TRACKING_URI: http://mlflow:5000
    volumes: [state:/state]
    ports: ["7300:7300"]
    depends_on:
      postgres: {condition: service_healthy}
      ray-worker: {condition: service_healthy}
    healthcheck:
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/7300"]
      start_period: 60s

  ray-head:                # lacks /state, so it offers no CPUs or memory, and Ray places no run on it
    <<: *ripieno
    entrypoint:
      [ray, start, --head, --port=6379, --num-cpus=0, --num-gpus=0, --memory=0, --object-store-memory=104857600, --block]
    environment: *ray
    healthcheck:
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/6379"]
      start_period: 30s

  ray-worker:              # uses all of the machine's CPUs
    <<: *ripieno
    entrypoint: [ray, start, --address=ray-head:6379, --object-store-memory=104857600, --block]
    environment: *ray
    volumes: [state:/state]    # holds the code that users upload
    # gpus: all            # needs an image with CUDA
    depends_on:
      ray-head: {condition: service_healthy}
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:52365/api/local_raylet_healthz"]
      start_period: 30s

  mlflow:
    <<: *ripieno
    entrypoint: [mlflow, server, --host=0.0.0.0]
    environment:
      <<: *s3
      AWS_DEFAULT_REGION: us-east-1
      MLFLOW_S3_ENDPOINT_URL: http://store:8333
      MLFLOW_ARTIFACTS_DESTINATION: s3://mlflow
      MLFLOW_BACKEND_STORE_URI: postgresql+psycopg://ripieno:${POSTGRES_PASSWORD:?}@postgres/mlflow
      MLFLOW_SERVER_ALLOWED_HOSTS: mlflow:5000,localhost:5000,127.0.0.1:5000
      MLFLOW_SERVER_ENABLE_JOB_EXECUTION: "false"
    ports: ["127.0.0.1:5000:5000"]    # MLflow has no authentication: use `ssh -L` or an authenticating proxy
    depends_on:
      bucket: {condition: service_completed_successfully}
      postgres: {condition: service_healthy}
    healthcheck:
      test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:5000/health"]
      start_period: 60s

  postgres:
    image: postgres:18.6
    restart: unless-stopped
    environment:
      POSTGRES_USER: ripieno
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
    configs: [{source: databases, target: /docker-entrypoint-initdb.d/databases.sql}]
    volumes: [postgres:/var/lib/postgresql]
    healthcheck:
      test: [CMD, pg_isready, --host=127.0.0.1, --username=ripieno]
      start_period: 30s

  store:
    image: chrislusf/seaweedfs:4.52
    restart: unless-stopped
    command: [server, -ip=store, -ip.bind=0.0.0.0, -s3]
    environment: *s3
    volumes: [store:/data]
    healthcheck:
      test: [CMD, nc, -z, 127.0.0.1, "8333"]
      start_period: 30s

  bucket:                  # one-off job that creates MLflow's bucket
    <<: *ripieno
    restart: on-failure
    entrypoint: [python, -c]
    command:
      - |
        from pyarrow.fs import S3FileSystem
        S3FileSystem(
            endpoint_override="store:8333", scheme="http", region="us-east-1", allow_bucket_creation=True
        ).create_dir("mlflow")
    environment: *s3
    depends_on:
      store: {condition: service_healthy}

configs:
  databases:               # MLflow needs its own database, because it and the run queue use the same Alembic table name
    content: CREATE DATABASE mlflow;

volumes:
  postgres:
  state:
  store:
