# One image for the controller, Ray nodes and the MLflow server. Build from the repository's root (Docker 23 or later):
#
#   docker build -f deploy/Dockerfile -t ripieno:0.7.0 .
#   docker build -f deploy/Dockerfile -t ripieno:0.7.0 --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cu132 .
#   docker run --rm --init --shm-size=2g ripieno:0.7.0 run examples/fashion_mnist/train.yaml
FROM python:3.14.8-slim-bookworm

# KubeRay's probes use wget. It is not pinned, because Debian keeps only the newest version.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends wget \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --create-home --uid 1000 ripieno \
    && install --directory --owner=ripieno --group=ripieno /state

# Package index for torch; see pytorch.org for CUDA builds. With the CPU index, 2.16.0+cpu is preferred over 2.16.0.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu

# On GPUs, Triton compiles its kernel launchers at run time, for torch.compile and bitsandbytes. NCCL loads
# libibverbs for InfiniBand and RoCE, and silently uses TCP without it.
# hadolint ignore=DL3008
RUN if [ "${TORCH_INDEX##*/}" != cpu ]; then \
        apt-get update \
        && apt-get install --yes --no-install-recommends gcc g++ libc6-dev libibverbs1 ibverbs-providers \
        && rm -rf /var/lib/apt/lists/*; \
    fi

# Dependencies get their own layer, so that code changes do not rebuild it. psycopg connects the queue and MLflow to
# PostgreSQL.
RUN --mount=type=bind,source=pyproject.toml,target=/tmp/pyproject.toml \
    --mount=type=bind,source=constraints.txt,target=/tmp/constraints.txt \
    python -c "import tomllib; print(*tomllib.load(open(0, 'rb'))['project']['dependencies'], sep='\n')" \
        < /tmp/pyproject.toml > /tmp/requirements.txt \
    && pip install --no-cache-dir --constraint /tmp/constraints.txt --extra-index-url "$TORCH_INDEX" \
        --requirement /tmp/requirements.txt 'psycopg[binary]' \
    && rm /tmp/requirements.txt

RUN --mount=type=bind,target=/tmp/ripieno,rw pip install --no-cache-dir --no-deps /tmp/ripieno
COPY --chmod=755 deploy/controller.sh /usr/local/bin/ripieno-controller
COPY examples /home/ripieno/examples

ENV PYTHONUNBUFFERED=1 RAY_USAGE_STATS_ENABLED=0 MLFLOW_DISABLE_TELEMETRY=true
USER 1000
WORKDIR /home/ripieno
ENTRYPOINT ["ripieno"]
CMD ["--help"]
