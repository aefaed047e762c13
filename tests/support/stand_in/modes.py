"""The two torch modes that make marked tensors behave as CUDA tensors."""

from __future__ import annotations

import contextlib
import functools

import torch
from tests.support.stand_in.cuda import Mark, Pin, current_stream, index_of, tensors, use, wait
from tests.support.stand_in.state import gpu, local, site
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

_WAITS = {
    **dict.fromkeys(("item", "_local_scalar_dense", "is_nonzero", "equal", "allclose"), 1),
    **dict.fromkeys(("nonzero", "nonzero_numpy", "argwhere", "masked_select"), 1),
    **dict.fromkeys(("_unique2", "unique_dim", "unique_consecutive"), 1),
    "bincount": 2,
}
"""How often torch's CUDA implementation of an operator waits for the device."""
_INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}
_PRODUCTS = {"conv2d", "conv3d", "conv_transpose2d", "convolution", "linear", "matmul", "addmm", "mm", "bmm"}
_CPU = torch.device("cpu")


@contextlib.contextmanager
def entered():
    """Enter both modes in this thread. A dispatch mode's own `__enter__` sets global flags, on which threads race."""
    torch._C._push_on_torch_dispatch_stack(_Rules())
    try:
        with _Face():
            yield
    finally:
        torch._C._pop_torch_dispatch_stack(None)


def _mark_of(tensor):
    return getattr(tensor.untyped_storage(), "stand_in", None)


def _is_pinned(tensor):
    return hasattr(tensor.untyped_storage(), "stand_in_pin")


def _marked(tensor, index):
    if index is not None and _mark_of(tensor) is None:
        use(index)
        storage = tensor.untyped_storage()
        storage.stand_in = Mark(index, storage.nbytes())
    return tensor


def _in_float32(operator, *arguments, **keywords):
    """Accumulate half-precision products in float32 and round once, as tensor cores do."""
    return operator(*tree_map_only(Tensor, Tensor.float, arguments), **keywords).to(arguments[0].dtype)


class _Rules(TorchDispatchMode):
    """Rejects mixed devices, counts waits and operators, propagates marks and records captures."""

    @classmethod
    def _should_skip_dynamo(cls):
        return False  # or torch imports it, which takes seconds

    def __torch_dispatch__(self, operator, types, arguments=(), keywords=None):
        with torch._C.DisableTorchFunction():
            return _run(operator, arguments, keywords or {})


def _run(operator, arguments, keywords):
    given = tensors((arguments, keywords))
    marks = [mark for each in given if (mark := _mark_of(each))]
    name = operator.overloadpacket.__name__
    if (not marks and local.making is None) or name == "_has_compatible_shallow_copy_type":
        return operator(*arguments, **keywords)
    index = marks[0].index if local.making is None else local.making
    use(index)
    gpu.before_operator(name)
    stream = current_stream(index)
    if not operator.is_view:
        stream.issued += 1
        for mark in marks:
            if mark.stream is not stream:
                mark.foreign = stream, stream.issued
    if name == "copy_":
        _copy(stream, *arguments, **keywords)
    else:
        allowed = _count_waits(stream, operator, arguments, keywords)
        hosts = [x for x in given if _mark_of(x) is None and x.ndim and not any(x is y for y in allowed)]
        if (hosts and local.making is None) or len({mark.index for mark in marks}) > 1:
            raise RuntimeError(f"Expected all tensors to be on the same device: {operator} at {site()}")
    is_half = name in _PRODUCTS and {each.dtype for each in given} in ({torch.float16}, {torch.bfloat16})
    compute = functools.partial(_in_float32, operator) if is_half else operator
    result = compute(*arguments, **keywords)
    made = [] if name == "copy_" else [_marked(each, index) for each in tensors(result) if _mark_of(each) is None]
    if (made or operator._schema.is_mutable) and "empty" not in name:
        gpu.operators[name] += 1
        if local.capture:
            local.capture.steps.append((compute, arguments, keywords, result))
    return result


def _copy(stream, target, source, non_blocking=False):
    if _mark_of(target) is None:
        if not (non_blocking and _is_pinned(target)):
            wait(stream, "copy to host")
    elif _mark_of(source) is None and source.ndim:
        if not non_blocking:
            wait(stream, "copy to device")
        elif not _is_pinned(source):
            gpu.hazards["upload from pageable memory", site()] += 1


def _count_waits(stream, operator, arguments, keywords):
    """Count an operator's waits, and return its arguments that may be on the host."""
    name = operator.overloadpacket.__name__
    if name in _INDEXING and _mark_of(arguments[0]):
        indices = tensors(arguments[1])
        for each in indices:
            if _mark_of(each) is None or each.dtype == torch.bool:
                wait(stream, "index by a mask" if _mark_of(each) else "index from the host")
        return indices
    if name in _WAITS or (name == "where" and len(arguments) == 1):
        wait(stream, name, _WAITS.get(name, 1))
    elif name == "repeat_interleave" and "Tensor" in str(operator) and keywords.get("output_size") is None:
        wait(stream, name)
    return []


def _moved(tensor, device, dtype=None, non_blocking=False, memory_format=None, copy=False):
    mark = _mark_of(tensor)
    source = mark.index if mark else None
    target = source if device is None else index_of(device) if device.type == "cuda" else None
    options = {"dtype": dtype or tensor.dtype, "memory_format": memory_format or torch.preserve_format}
    if source == target:
        return tensor.to(**options, copy=copy)
    with torch._C._DisableTorchDispatch():
        empty = torch.empty_like(tensor, **options)
    return _marked(empty, target).copy_(tensor, non_blocking=non_blocking)


class _Face(TorchFunctionMode):
    """Makes marked tensors report a CUDA device, and marks the tensors that are created on one or moved to one."""

    def __torch_function__(self, function, types, arguments=(), keywords=None):
        keywords = dict(keywords or {})
        name = getattr(function, "__name__", "")
        first = arguments[0] if arguments and isinstance(arguments[0], Tensor) else None
        if first is not None and (mark := _mark_of(first)):
            if (result := _of_device_tensor(mark, function, name, arguments, keywords)) is not NotImplemented:
                return result
            if name == "new_tensor":
                keywords.setdefault("device", torch.device("cuda", mark.index))
        if first is not None and (result := _of_tensor(name, arguments, keywords)) is not NotImplemented:
            return result
        if name != "_parse_to" and (keywords.get("device") is not None or keywords.get("pin_memory")):
            return _make(function, name, arguments, keywords)
        return function(*arguments, **keywords)


def _of_device_tensor(mark, function, name, arguments, keywords):
    if name == "__get__":
        answers = {"device": torch.device("cuda", mark.index), "is_cuda": True, "is_cpu": False}
        return answers.get(getattr(function.__self__, "__name__", ""), NotImplemented)
    if getattr(function, "_qualified_op_name", "").startswith("zoofleet::"):
        with _Face():  # their Python implementations must see the device too
            keys = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
            return function.default.redispatch(keys, *arguments, **keywords)
    if name in ("numpy", "__array__"):
        raise TypeError(f"can't convert cuda:{mark.index} device type tensor to numpy")
    if name in ("tolist", "__repr__", "__format__"):
        return function(_moved(arguments[0], _CPU), *arguments[1:], **keywords)
    return arguments[0].clone() if name == "__deepcopy__" else NotImplemented


def _of_tensor(name, arguments, keywords):
    tensor, *others = arguments
    if name in ("cpu", "cuda"):
        return _moved(tensor, torch.device("cuda", index_of(*others[:1])) if name == "cuda" else _CPU)
    if name == "is_pinned":
        return _is_pinned(tensor)
    if name == "pin_memory":
        return _make(torch.empty_like, "empty_like", [tensor], {"pin_memory": True}).copy_(tensor)
    if name in ("to", "type_as"):
        copy = keywords.pop("copy", False)
        device, *options = torch._C._nn._parse_to(*others, **keywords)
        if others and isinstance(others[0], Tensor) and (other := _mark_of(others[0])):
            device = torch.device("cuda", other.index)
        if device is None or device.type != "meta":
            return _moved(tensor, device, *options, copy=copy)
    return NotImplemented


def _make(function, name, arguments, keywords):
    device, pins = torch.device(keywords.get("device") or "cpu"), keywords.pop("pin_memory", False)
    if device.type != "cuda":
        with torch._C._DisableTorchDispatch():
            made = function(*arguments, **keywords)
        if pins:
            use(local.device)
            gpu.before_operator("pin")
            made.untyped_storage().stand_in_pin = Pin(made.untyped_storage().nbytes())
        return made
    keywords["device"] = "cpu"
    if name in ("tensor", "as_tensor", "new_tensor"):
        return _moved(function(*arguments, **keywords), device)
    local.making = index_of(device)
    try:
        return function(*arguments, **keywords)
    finally:
        local.making = None
