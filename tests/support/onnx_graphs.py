"""Small ONNX models, written by hand, whose right answers follow from the picture.

The detectors find the red (label 0) and the green (label 1) rectangle. The classifiers score the mean of each channel.
"""

import io

import onnx.parser
from PIL import Image

from zoofleet import Preprocessing

COLORS = ("red", "green")
CHANNELS = ("red", "green", "blue")
UNIT = {"mean": (0.0,), "std": (1.0,)}
SQUASH = Preprocessing(resize_mode="squash", **UNIT)
LETTERBOX = Preprocessing(resize_mode="letterbox")


def model(outputs, body, shape="N, 3, 64, 64", kind="float", more_inputs=""):
    """Return the file of a graph with the input `x`."""
    outputs = ", ".join(f"{kind}[] {name}" for name in outputs.split())
    text = f'<ir_version: 8, opset_import: ["": 18]> g ({kind}[{shape}] x {more_inputs}) => ({outputs}) {{ {body} }}'
    return onnx.parser.parse_model(text).SerializeToString()


def _ints(**values):
    return "\n".join(f"{name} = Constant<value_ints = {list(value)}>()" for name, value in values.items())


def _floats(**values):
    return "\n".join(f"{name} = Constant<value_float = {float(value)}>()" for name, value in values.items())


_CONSTANTS = f"""
    {_ints(i0=[0], i1=[1], i2=[2], i3=[3], i4=[4], sides=[2, 3])}
    {_floats(half=0.5, one=1, high=0.75, score=0.9, ten=10)}
    identity = Constant<value = float[1, 2, 2] {{1, 0, 0, 1}}>()
"""

_RECTANGLES = f"""
    {_CONSTANTS}
    two = Slice(x, i0, i2, i1)
    is_set = Greater(two, high)
    mask = Cast<to = 1>(is_set)
    columns = ReduceMax<keepdims = 0>(mask, i2)
    rows = ReduceMax<keepdims = 0>(mask, i3)
    left = ArgMax<axis = 2>(columns)
    top = ArgMax<axis = 2>(rows)
    right = ArgMax<axis = 2, select_last_index = 1>(columns)
    bottom = ArgMax<axis = 2, select_last_index = 1>(rows)
    first = Concat<axis = 2>(left, top)
    last = Concat<axis = 2>(right, bottom)
    start = Cast<to = 1>(first)
    inside = Cast<to = 1>(last)
    end = Add(inside, one)
    both = Add(start, end)
    center = Mul(both, half)
    size = Sub(end, start)
    centered = Concat<axis = 2>(center, size)
    present = ReduceMax(rows, i2)
    scores = Mul(present, score)
    one_hot = Mul(present, identity)
    by_class = Mul(one_hot, score)
"""
"""Gives `start`, `end` and `center` (N, 2, 2), `centered` (N, 2, 4), `scores` (N, 2, 1) and `by_class` (N, 2, 2)."""


def yolo(shape="N, 3, 64, 64", *, masks=False, pose=False):
    """Each rectangle comes twice, for NMS. Its mask is itself, and its two keypoints are its corners."""
    extras = ", one_hot" * masks + ", start, present, end, present" * pose
    body = f"""
        {_RECTANGLES}
        found = Concat<axis = 2>(centered, by_class {extras})
        twice = Concat<axis = 1>(found, found)
        output0 = Transpose<perm = [0, 2, 1]>(twice)
        output1 = Sub(mask, half)
    """
    return model("output0" + " output1" * masks, body, shape)


def yolo_final(shape="1, 3, 64, 64"):
    body = f"""
        {_RECTANGLES}
        numbers = Constant<value = float[1, 2, 1] {{0, 1}}>()
        labels = Mul(present, numbers)
        output0 = Concat<axis = 2>(start, end, scores, labels)
    """
    return model("output0", body, shape)


def detr(shape="N, 3, H, W", *, sigmoid=False):
    """The boxes come first, so that only their shape identifies them."""
    body = f"""
        {_RECTANGLES}
        dims = Shape(x)
        order = Constant<value_ints = [3, 2, 3, 2]>()
        whole = Gather(dims, order)
        scale = Cast<to = 1>(whole)
        a = Div(centered, scale)
        missing = Sub(one, present)
        votes = Concat<axis = 2>(one_hot {"" if sigmoid else ", missing"})
        signed = Sub(votes, half)
        b = Mul(signed, ten)
    """
    return model("a b", body, shape)


def segmenter(shape="N, 3, H, W"):
    return model("logits", "logits = AveragePool<kernel_shape = [2, 2], strides = [2, 2]>(x)", shape)


def classifier(
    shape="N, 3, 16, 16", *, last="y = Identity(logits)", features="features = Identity(means)", kind="float"
):
    """The embedding is the mean of each channel, and the logits are ten times that."""
    body = f"""
        {_CONSTANTS}
        floats = Cast<to = 1>(x)
        means = ReduceMean<keepdims = 0>(floats, sides)
        {features}
        weights = Constant<value = float[3, 3] {{10, 0, 0, 0, 10, 0, 0, 0, 10}}>()
        logits = Gemm(features, weights)
        {last}
    """
    return model("y", body, shape, kind)


def unruly(side, bluer_than=0.99):
    """A classifier that pools `side` x `side` values for a blue picture: for hours at 3000, and in 40 GB at 100000."""
    features = f"""
        {_ints(usual=[500, 500], large=[side, side], leading=[1, 1], flat=[1, 1])}
        blue = Slice(means, i2, i3, i1)
        most = ReduceMax<keepdims = 0>(blue)
        limit = Constant<value_float = {bluer_than}>()
        is_blue = Greater(most, limit)
        chosen = Where(is_blue, large, usual)
        dims = Concat<axis = 0>(leading, chosen)
        field = Expand(most, dims)
        pooled = MaxPool<kernel_shape = [500, 500]>(field)
        peak = ReduceMax<keepdims = 0>(pooled)
        nothing = Sub(peak, most)
        features = Add(means, nothing)
    """
    return classifier(features=features)


def picture(size=(200, 100), color="black", **boxes):
    """Return a PNG with rectangles, such as `red=(x0, y0, x1, y1)`."""
    image = Image.new("RGB", size, color)
    for name, box in boxes.items():
        image.paste({"green": "lime"}.get(name, name), box)
    file = io.BytesIO()
    image.save(file, "PNG")
    return file.getvalue()
