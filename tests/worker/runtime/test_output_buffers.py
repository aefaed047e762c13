"""The buffers of large ONNX outputs are reused, but never while something views them."""

import torch

from zoofleet.worker.runtime.onnx.output_buffers import OutputBuffers

SHAPE = (4, 512, 512)


def test_a_buffer_is_reused_only_after_its_last_view_is_released():
    buffers = OutputBuffers()
    first = buffers.copy_of(torch.full(SHAPE, 1, dtype=torch.float16))
    address, row = first.data_ptr(), first[1].numpy()[3]
    assert (first.shape, first.dtype) == (SHAPE, torch.float32)
    del first
    second = buffers.copy_of(torch.full(SHAPE, 2.0))
    assert (row == 1).all() and buffers.idle_bytes == 0
    del row
    assert buffers.idle_bytes == second.nbytes
    third = buffers.copy_of(torch.full(SHAPE, 3.0))
    assert third.data_ptr() == address and third.eq(3).all() and second.eq(2).all()


def test_few_buffers_are_kept_and_they_grow_with_the_outputs():
    buffers, small, large = OutputBuffers(), torch.ones(SHAPE), torch.rand(2, *SHAPE)
    copies = [buffers.copy_of(small) for _ in range(6)]
    del copies
    assert buffers.idle_bytes == 4 * small.nbytes
    assert buffers.copy_of(large).equal(large) and buffers.copy_of(small).equal(small)
    assert buffers.idle_bytes == 3 * small.nbytes + large.nbytes
