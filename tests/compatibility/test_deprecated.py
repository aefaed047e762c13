"""Deprecated names and signatures warn, and do what they did."""

import dataclasses
import importlib
import pickle

import numpy as np
import pytest
import torch
from google.rpc import status_pb2
from pycocotools import mask as coco
from torch import nn
from typer.testing import CliRunner

import zoofleet
from zoofleet import errors, models
from zoofleet._cli import _commands, serve
from zoofleet._wire.status import from_status
from zoofleet.io import read_image
from zoofleet.models import detection, mobilenetv2, mobilenetv3, ops, resnet, squeezenet
from zoofleet.models.detection import faster_rcnn, fcos, mask_rcnn, roi_heads, rpn, ssd
from zoofleet.models.detection.image_list import ImageList
from zoofleet.models.segmentation import fcn, lraspp
from zoofleet.scheduler import SchedulerConfig
from zoofleet.worker import Worker, WorkerConfig

BLOCK = mobilenetv3.InvertedResidualConfig(16, 3, 32, 16, True, "HS", 1, 1, 1.0)
ANCHORS = detection.AnchorGenerator(((32,),), ((1.0,),))
BOTH_FORMS = {
    "Fire": (lambda: squeezenet.Fire(8, 4, 6), lambda: squeezenet.Fire(8, 4, 6, 6)),
    "BasicBlock": (lambda: resnet.BasicBlock(in_channels=4, planes=8), lambda: resnet.BasicBlock(4, 8)),
    "InvertedResidual": (
        lambda: mobilenetv2.InvertedResidual(in_channels=8, out_channels=16, stride=1, expand_ratio=2),
        lambda: mobilenetv2.InvertedResidual(8, 16, 1, 2),
    ),
    "MobileNetV3": (
        lambda: models.MobileNetV3(
            configs=[mobilenetv3.InvertedResidualConfig(8, 3, 16, 8, True, True, 1).scaled(2)], last_channel=8
        ),
        lambda: models.MobileNetV3([BLOCK], 8),
    ),
    "FCNHead": (lambda: fcn.FCNHead(8, num_classes=3), lambda: fcn.FCNHead(8, 3)),
    "LRASPP": (
        lambda: lraspp.LRASPP(
            backbone=nn.Identity(), classifier=lraspp.LRASPPHead(low_channels=4, high_channels=8, num_classes=3)
        ),
        lambda: lraspp.LRASPP(nn.Identity(), 4, 8, 3),
    ),
    "FCOSHead": (lambda: fcos.FCOSHead(32, 3), lambda: fcos.FCOSHead(32, 1, 3)),
    "MaskRCNNHeads": (lambda: mask_rcnn.MaskRCNNHeads(4, [8]), lambda: mask_rcnn.MaskRCNNHeads(4, [8], 1)),
    "FastRCNNConvFCHead": (
        lambda: faster_rcnn.FastRCNNConvFCHead(4, 7, [8], 16),
        lambda: faster_rcnn.FastRCNNConvFCHead((4, 7, 7), [8], [16], nn.BatchNorm2d),
    ),
    "SSDHead": (
        lambda: ssd.SSDHead(ssd.SSDClassificationHead([4], [2], 3), ssd.SSDRegressionHead([4], [2])),
        lambda: ssd.SSDHead([4], [2], 3),
    ),
    "ssd_head": (
        lambda: (
            ssd.ssd_head(
                [4], [2], 3, block=lambda a, b: nn.Conv2d(a, b, 3, padding=1), init=lambda _: None
            ).classification_head.module_list
        ),
        lambda: ssd.SSDHead([4], [2], 3).classification_head.module_list,
    ),
}


class Backbone(nn.Conv2d):
    def forward(self, x):
        return {"0": super().forward(x)}


@pytest.mark.parametrize("name", BOTH_FORMS)
def test_both_forms_of_a_constructor_build_the_same_module(name):
    old, new = BOTH_FORMS[name]
    with pytest.deprecated_call() as caught:
        built = old()
    assert repr(built) == repr(new())
    assert {each.filename for each in caught} == {__file__}


def test_a_call_of_neither_form_names_the_current_arguments():
    with pytest.raises(TypeError, match="expand3x3_planes"):
        squeezenet.Fire(8, 4)


@pytest.mark.slow
def test_an_ssd_from_parts_and_options_detects_the_same():
    anchors = detection.DefaultBoxGenerator([[2]])
    new = ssd.SSD(Backbone(3, 4, 8, 8), anchors, (32, 32), 3, detections_per_img=5).eval()
    images = [torch.rand(3, 40, 50)]
    with pytest.deprecated_call(), torch.no_grad():
        options = ssd.SSDOptions(detections_per_img=5)
        old = ssd.SSD(
            backbone=new.backbone, anchor_generator=anchors, head=new.head, transform=new.transform, options=options
        ).eval()
        assert old.options == options
        assert ssd.map_channels(new.backbone, (32, 32)) == [4]
        torch.testing.assert_close(old(images), new(images))
        old.options = dataclasses.replace(options, detections_per_img=2)
        assert len(old(images)[0]["boxes"]) == 2
        with pytest.raises(errors.InvalidArgumentError, match="nms_thresh"):
            ssd.SSDOptions(nms_thresh=2)


def test_the_parts_of_an_rcnn_take_options_and_branches():
    images, features = ImageList(torch.zeros(1, 3, 64, 64), [(64, 64)]), {"0": torch.rand(1, 4, 8, 8)}
    with pytest.deprecated_call():
        options = rpn.RPNOptions(post_nms_top_n_test=3)
        network = rpn.RegionProposalNetwork(ANCHORS, rpn.RPNHead(4, 1), options)
        assert network.options == options
        assert network(batch=images, features=features)[0][0].shape == (3, 4)
        assert torch.equal(ANCHORS((64, 64), [features["0"]]), ANCHORS(images, [features["0"]])[0])
        part = nn.Identity()
        options = roi_heads.RoIOptions(score_thresh=0.3)
        heads = roi_heads.RoIHeads(box_roi_pool=part, box_head=part, box_predictor=part, options=options)
        heads.add_mask_branch(part, part, part)
        assert (heads.score_thresh, heads.has_masks, heads.has_keypoints) == (0.3, True, False)


@pytest.mark.parametrize("package", [models, models.quantization])
def test_an_old_module_does_not_replace_the_builder_of_its_name(package):
    module = importlib.import_module(f"{package.__name__}.mobilenet_v2")
    with pytest.deprecated_call():
        assert module.mobilenet_v2 is package.mobilenet_v2
        assert package.mobilenet_v3.mobilenet_v3_large is package.mobilenet_v3_large


def test_run_lengths_are_those_of_pycocotools():
    labels = torch.randint(0, 3, (9, 7), dtype=torch.uint8, generator=torch.manual_seed(0)) * 2
    expected = {n: coco.encode(np.asfortranarray((labels == n).numpy(), np.uint8))["counts"] for n in (0, 2, 4)}
    with pytest.deprecated_call():
        assert ops.rle_encode_labels(labels) == expected
        assert ops.rle_encode(torch.stack([labels == 2, labels == 4])) == [expected[2], expected[4]]


def test_old_settings_set_their_replacements():
    with pytest.deprecated_call():
        config = SchedulerConfig(max_queued_bytes=9)
        assert (config.max_queued_bytes, config.max_stored_bytes, config.max_tenant_bytes) == (9, 9, 9)
        assert SchedulerConfig(max_queued_bytes=9, max_tenant_bytes=5).max_tenant_bytes == 5
        config = WorkerConfig(scheduler="a:1", device="cpu", memory_budget_bytes=7)
        assert (config.scheduler, config.schedulers) == ("a:1", ("a:1",))
        assert dataclasses.replace(config, scheduler=None).schedulers == ()
        assert config.resolved_memory_budget(config.resolved_device()) == 7
        assert WorkerConfig().resolved_memory_budget(torch.device("cpu")) > 0


async def test_a_worker_has_its_old_attributes():
    worker = Worker(WorkerConfig(schedulers=(), device="cpu", threads=1))
    await worker.start()
    try:
        with pytest.deprecated_call():
            assert not worker.draining.is_set() and worker.residency.budget > 0 and worker.pipeline is not None
    finally:
        await worker.stop()


@pytest.mark.parametrize(
    ("arguments", "environment"), [(["--max-queued-bytes", "9"], {}), ([], {"ZOOFLEET_MAX_QUEUED_BYTES": "9"})]
)
def test_the_old_limit_of_the_command_line_applies(arguments, environment, monkeypatch):
    served = []
    monkeypatch.setattr("zoofleet.scheduler.server.serve", served.append)
    monkeypatch.setattr(serve, "_serve", lambda *_: None)
    with pytest.deprecated_call():
        result = CliRunner().invoke(_commands, ["scheduler", *arguments], env=environment)
    assert "is deprecated; use --max-stored-bytes" in result.output
    assert [(config.max_stored_bytes, config.max_tenant_bytes) for config in served] == [(9, 9)]


def test_a_worker_resource_takes_its_times_in_the_old_positions():
    with pytest.deprecated_call():
        worker = zoofleet.Worker(*range(13), "registered", "seen")
    assert (worker.resident_bytes, worker.register_time, worker.heartbeat_time) == (12, "registered", "seen")


def test_an_unreadable_file_is_still_invalid_media(tmp_path):
    with pytest.raises(errors.InvalidMediaError) as caught:
        read_image(tmp_path / "missing.png")
    assert isinstance(pickle.loads(pickle.dumps(caught.value)), FileNotFoundError)
    assert issubclass(errors.MediaPermissionError, errors.InvalidMediaError)
    for general in (errors.NotFoundError, errors.PermissionDeniedError):
        assert type(from_status(status_pb2.Status(code=general.code))) is general
