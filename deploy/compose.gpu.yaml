# The machine needs NVIDIA's driver and container toolkit.
services:
  worker:
    image: zoofleet-worker-cuda:dev
    build:
      target: worker-cuda
    environment:
      ZOOFLEET_DEVICE: cuda:0
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              count: 1
              capabilities: [gpu, compute, utility, video]
