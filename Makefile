# Each target calls a script in scripts/; CI runs the same ones.
.PHONY: install demo test test-all test-kubernetes chaos check fix bench bench-scaling bench-autoscaling bench-kernels bench-detection bench-queue bench-video simulate build-cuda clean

install:
	scripts/install

demo:
	scripts/install --demo
	scripts/demo

test: install
	scripts/test -m "not slow"

test-all: install
	scripts/test --numprocesses 3

test-kubernetes: install
	scripts/test-kubernetes --context '$(CONTEXT)' --registry '$(REGISTRY)'

chaos: install
	scripts/chaos

check: install
	scripts/check

fix: install
	scripts/check --fix

bench: install
	scripts/bench

bench-scaling: install
	scripts/bench scaling

bench-autoscaling: install
	scripts/bench autoscaling

bench-kernels: install
	scripts/bench kernels

bench-detection: install
	scripts/bench detection

bench-queue: install
	scripts/bench queue

bench-video: install
	scripts/bench video

simulate: install
	scripts/bench simulate

build-cuda: install
	scripts/build-cuda

clean:
	rm -rf .venv build dist out
