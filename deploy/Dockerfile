# Images of the scheduler and of workers:
#
#   docker build -f deploy/Dockerfile --target scheduler -t zoofleet-scheduler:dev .
#   docker build -f deploy/Dockerfile --target worker -t zoofleet-worker:dev --build-arg TORCH_INDEX=... .
#   docker build -f deploy/Dockerfile --target worker-cuda -t zoofleet-worker-cuda:dev .
#
# TORCH_INDEX is the index of PyTorch's CPU wheels, which pytorch.org names; without it the worker brings CUDA along. Each image
# has the packages for all features of its role; EXTRAS=,NAME adds other extras. /packages/sbom.cdx.json lists the packages of an
# image; with --sbom=true --provenance=true BuildKit adds those of the system, and by which digests the base images came.
#
# All run as user 65532 and write only to /tmp, /cache and the volumes /blobs and /data.
#
# Dependencies differ even between patch releases of Python, so a runtime image must have the build image's interpreter.
ARG BUILD_IMAGE=python:3.11-slim-bookworm
ARG SCHEDULER_IMAGE=${BUILD_IMAGE}
ARG WORKER_IMAGE=${BUILD_IMAGE}

FROM ${BUILD_IMAGE} AS source
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ \
    && rm -rf /var/lib/apt/lists/* \
    && mkdir /empty
WORKDIR /source
COPY . .
ARG EXTRAS=

FROM source AS scheduler-packages
RUN deploy/install "scheduler,azure,delta,gcs,parquet,s3,tracing${EXTRAS}" /packages

FROM source AS worker-packages
ARG TORCH_INDEX=
RUN PIP_EXTRA_INDEX_URL="${TORCH_INDEX}" deploy/install "worker,azure,gcs,openvino,s3,tracing${EXTRAS}" /packages

FROM source AS worker-cuda-packages
RUN ZOOFLEET_CUDA=ON deploy/install "worker-gpu,azure,gcs,s3,tracing${EXTRAS}" /packages

FROM ${SCHEDULER_IMAGE} AS scheduler
LABEL org.opencontainers.image.title="Zoofleet scheduler" \
      org.opencontainers.image.description="Queues jobs in Redis and hands them to workers" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=scheduler-packages /packages /packages
# A new Docker volume takes the owner of its mount point.
COPY --from=source --chown=65532:65532 /empty /blobs
COPY --from=source --chown=65532:65532 /empty /data
ENV PYTHONPATH=/packages PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1 HOME=/tmp
USER 65532:65532
RUN ["python3", "/packages/check-image", "scheduler"]
EXPOSE 50051 50080
ENTRYPOINT ["python3", "-m", "zoofleet"]
CMD ["scheduler"]

FROM ${WORKER_IMAGE} AS worker-base
LABEL org.opencontainers.image.title="Zoofleet worker" \
      org.opencontainers.image.description="Hosts vision models on one device" \
      org.opencontainers.image.licenses="Apache-2.0"
ENV PYTHONPATH=/packages PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1 XDG_CACHE_HOME=/cache HOME=/tmp
RUN install --directory --owner 65532 --group 65532 --mode 0700 /cache
EXPOSE 50052
ENTRYPOINT ["python", "-m", "zoofleet"]
CMD ["worker"]

FROM worker-base AS worker-cuda
COPY --from=worker-cuda-packages /packages /packages
# `video` mounts the hardware decoder's library. GKE mounts the driver in /usr/local/nvidia, and leaves the path to the image.
ENV NVIDIA_VISIBLE_DEVICES=all NVIDIA_DRIVER_CAPABILITIES=compute,utility,video \
    LD_LIBRARY_PATH=/usr/local/nvidia/lib64:/usr/local/nvidia/lib
USER 65532:65532
RUN ["python", "/packages/check-image", "worker"]

FROM worker-base AS worker
COPY --from=worker-packages /packages /packages
USER 65532:65532
RUN ["python", "/packages/check-image", "worker"]
