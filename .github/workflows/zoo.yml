# The tests that .ci/run leaves out. They run weekly, and for each change to the code that they cover.
name: Zoo
on:
  push:
    branches: [main]
    paths: &covered
      - constraints.txt
      - csrc/**
      - demo/**
      - models/**
      - src/zoofleet/_catalog/**
      - worker/plans/**
      - worker/runtime/**
  pull_request:
    paths: *covered
  schedule:
    - cron: "17 4 * * 1"
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: make install && scripts/test -m weekly
