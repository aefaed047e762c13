"""Weights that cannot be fetched show in `is_model_ready` and in `zoofleet doctor`."""

from __future__ import annotations

import signal

import numpy as np
import pytest
import tritonclient.grpc as triton
from tests.support.client.up import Up
from tests.support.waiting import block_until

from zoofleet import Classify, Client
from zoofleet._cli.doctor import _cluster
from zoofleet._serving.findings import Verdict

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_models_without_weights_are_not_ready(redis_installed, tmp_path, media):
    image = (media / "rocket.jpg").read_bytes()
    (tmp_path / "mirror").mkdir()
    up = Up(tmp_path, ZOOFLEET_WEIGHTS_MIRROR=str(tmp_path / "mirror"), TORCH_HOME=str(tmp_path / "torch"))
    try:
        with Client(up.address) as client, triton.InferenceServerClient(up.address) as other:
            assert other.is_model_ready("squeezenet1_0") and other.is_model_ready("squeezenet1_1")

            given = triton.InferInput("media", [1, 1], "BYTES")
            given.set_data_from_numpy(np.array([[image]], dtype=object))
            with pytest.raises(triton.InferenceServerException, match="squeezenet1_0"):
                other.infer("squeezenet1_0", [given])
            assert not other.is_model_ready("squeezenet1_0") and other.is_model_ready("squeezenet1_1")

            job = client.create_job([image], [Classify("squeezenet1_1")])
            block_until(lambda: client.get_job(job.name).wait_reason is not None, "the job waits for weights")
            assert not other.is_model_ready("squeezenet1_1") and other.is_model_ready("squeezenet1_1", "random")
        (broken,) = [finding for finding in _cluster(up.address) if finding.verdict is Verdict.BROKEN]
        assert broken.subject == "weights" and "squeezenet1_1" in broken.text
    finally:
        up.stop(signal.SIGTERM)
