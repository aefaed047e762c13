"""Measures how many images per second one worker, scheduler and `submit` could feed to GPUs with any number of cores.

Run `scripts/bench feeding PHOTOS`. A process runs no faster than its GIL, so real commands run with networks that take
no time, and each process counts the CPU time for which it holds its GIL. A worker is also limited by its busiest
download thread, because their number does not grow with the cores. `--baseline COMMIT` runs that commit in turns with
this tree. Needs a C compiler, OpenSSL's command for URLs, and CMake for a baseline.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, chdir, suppress
from fractions import Fraction
from itertools import cycle, islice, product
from pathlib import Path
from typing import Any, Final

import av
import numpy as np
import onnx
import psutil
import pyarrow.compute as pc
from benchmarks.harness.machine import Machine
from benchmarks.harness.slow_server import s3_environment
from PIL import Image
from tests.compatibility.releases import extract
from tests.support.ports import free_port

import zoofleet
from zoofleet._local.conda_forge import program

HERE: Final = Path(__file__).resolve().parent
SHARD_IMAGES: Final = 1000
OBJECTS: Final = 20
DENSE_OBJECTS: Final = 10
VIDEOS: Final = {"1080p": ("1920x1080", "4M"), "540p": ("960x540", "1M"), "256p": ("340x256", "400k")}
IMAGES_PER_FRAME: Final = 8
IMAGES_PER_CLIP: Final = 100
CLIP_FRAMES: Final = 250
MAX_FILE_FRAMES: Final = 250
"""In version 0.6, the flows of a longer file bring Redis down."""

RESNET: Final = ("--model", "resnet50@random")
PARQUET: Final = ("--output-format", "parquet")
BOXES: Final = ("--model", "fasterrcnn_resnet50_fpn@random")
MASKS: Final = ("--model", "maskrcnn_resnet50_fpn@random")
MAPS: Final = ("--model", "lraspp_mobilenet_v3_large@random")
FLOWS: Final = ("--model", "raft_small@random")
ROWS: Final = {
    "shards": (*RESNET, *PARQUET),
    "shards-embed": (*RESNET, *PARQUET, "--embed"),
    "folder": (*RESNET, *PARQUET, "--no-annotate"),
    "folder-embed": (*RESNET, *PARQUET, "--no-annotate", "--embed"),
    "folder-annotate": RESNET,
    "shards-yolo": ("--model", "yolo.onnx", *PARQUET),
    "shards-ssdlite": ("--model", "ssdlite320_mobilenet_v3_large@random", *PARQUET),
}
MORE_ROWS: Final = {
    "shards-jsonl": RESNET,
    "shards-delta": (*RESNET, "--output-format", "delta"),
    "listing": (*RESNET, *PARQUET),
    "objects": (*RESNET, *PARQUET),
    "urls": (*RESNET, *PARQUET),
    "https": (*RESNET, *PARQUET),
    "handshakes": (*RESNET, *PARQUET),
    "shards-boxes": (*BOXES, *PARQUET),
    "shards-masks": (*MASKS, *PARQUET),
    "shards-keypoints": ("--model", "keypointrcnn_resnet50_fpn@random", *PARQUET),
    "shards-yolo-masks": ("--model", "yolo-masks.onnx", *PARQUET),
    "shards-maps": (*MAPS, *PARQUET),
    "folder-maps": (*MAPS, "--no-annotate"),
    "job-1080p-boxes": (*BOXES, *PARQUET),
    "job-1080p-counts": (*BOXES, *PARQUET, "--line", "a=0.5,0,0.5,1"),
    "job-1080p-yolo": ("--model", "yolo.onnx", *PARQUET),
    "stream-1080p-boxes": (*BOXES, "--no-annotate"),
    "stream-1080p-counts": (*BOXES, "--no-annotate", "--line", "a=0.5,0,0.5,1"),
    "clips-256p": ("--model", "r3d_18@random", "--no-annotate"),
    "job-1080p-masks": (*MASKS, *PARQUET),
    "job-1080p-maps": (*MAPS, *PARQUET),
    "job-540p-flows": (*FLOWS, *PARQUET),
    "file-540p-flows": (*FLOWS, "--no-annotate"),
}
"""The options of each command. A name begins with the kind of input."""

NGINX: Final = """
daemon off; master_process off; pid {folder}/nginx.pid;
events {{ worker_connections 4096; }}
http {{
    access_log off; root {folder}; default_type image/jpeg;
    ssl_certificate {folder}/site.pem; ssl_certificate_key {folder}/site.key; ssl_session_tickets off;
    server {{ listen 127.0.0.1:{urls}; listen 127.0.0.1:{https} ssl; }}
    server {{ listen 127.0.0.1:{handshakes} ssl; keepalive_timeout 0; }}
}}
"""
WEB_ROWS: Final = {"urls": "http://127.0.0.1", "https": "https://localhost", "handshakes": "https://localhost"}
"""In `handshakes`, each URL takes a name lookup, a new connection and a full TLS handshake, as in a web crawl."""

ROLES: Final = ("worker", "scheduler", "command", "Redis", "children")

Costs = dict[str, Any]
"""By role, the CPU seconds and the part of them with the GIL. `thread` has the busiest download thread's seconds."""


class Cluster:
    """`zoofleet up` of this tree, or of the sources in `tree`."""

    def __init__(self, stack: ExitStack, clocks: Path, tree: Path | None, **variables: str) -> None:
        self._clocks = clocks
        self._environment = os.environ | {
            "LD_PRELOAD": str(clocks / "gil_clock.so"),
            "PYTHONPATH": os.pathsep.join(map(str, [HERE / "feeding_site", *([tree / "src"] if tree else [])])),
            "FEEDING_CLOCKS": str(clocks),
            "ZOOFLEET_EXACT_ENGINE": "eager",
            **variables,
        }
        folder = Path(tempfile.mkdtemp(dir=clocks))
        self._log, ready = folder / "log", folder / "ready"
        options = ("--port", "0", "--data-dir", str(folder / "data"), "--uri-network", "127.0.0.1/32")
        self._up = self._start("up", *options, "--ready-file", str(ready))
        stack.callback(self._up.wait)
        stack.callback(self._up.terminate)
        while not (ready.exists() and ready.read_text()):
            if self._up.poll() is not None:
                raise SystemExit(self._log.read_text())
            time.sleep(0.2)
        self._environment["ZOOFLEET_ADDRESS"] = ready.read_text().strip()

    def submit(self, row: str, inputs: str, count: int) -> Costs:
        """Run a row's command on a folder of `write_inputs`, check its output, and return what it has cost."""
        sources = {
            "shards": ("--manifest", f"{inputs}/*.tar", "--output-uri"),
            "listing": ("--manifest", f"{inputs}/files/", "--output-uri"),
            "objects": ("--manifest", f"{inputs}/objects.txt", "--output-uri"),
            **dict.fromkeys(WEB_ROWS, ("--manifest", f"{inputs}/{row}.txt", "--output-uri")),
            "folder": (f"{inputs}/files", "--out"),
            "job": ("--manifest", f"{inputs}/{row}.mp4", "--output-uri"),
            "file": (f"{inputs}/{row}.mp4", "--out"),
            "stream": (f"{inputs}/{row}.mp4", "--out"),
            "clips": (f"{inputs}/clips", "--out"),
        }
        kind = row.partition("-")[0]
        verb = "video" if kind == "stream" else "submit"
        output, before, threads = Path("output").resolve(), self._servers(), self._download_threads()
        command = self._start(verb, *(ROWS | MORE_ROWS)[row], *sources[kind], str(output))
        _, status, usage = os.wait4(command.pid, 0)
        costs = {role: after - before[role] for role, after in self._servers().items()}
        costs["thread"] = max((after - threads[each] for each, after in self._download_threads().items()), default=0)
        if status:
            raise SystemExit(self._log.read_text()[-5000:])
        rows = zoofleet.read_output(output, columns=["error", "boxes"])
        assert len(rows) == rows["error"].null_count == results_of(row, count)
        assert pc.list_value_length(rows["boxes"]).unique().to_pylist() in ([None], [OBJECTS], [DENSE_OBJECTS])
        shutil.rmtree(output)
        return costs | {"command": np.array([usage.ru_utime + usage.ru_stime, self._gil_seconds(command.pid)])}

    def worker_costs(self, *arguments: str) -> Any:
        """Run a command, and return the CPU and GIL seconds of the worker, and then of each model process: (N, 2)."""
        worker = next(server for server in self._up.children() if "worker" in server.cmdline())

        def costs() -> dict[int, Any]:
            counted = [each for each in (worker, *worker.children()) if (self._clocks / str(each.pid)).exists()]
            return {each.pid: np.array([sum(each.cpu_times()[:2]), self._gil_seconds(each.pid)]) for each in counted}

        before = costs()
        if self._start(*arguments).wait():
            raise SystemExit(self._log.read_text()[-5000:])
        return np.array([after - before.get(pid, 0) for pid, after in costs().items()])

    def _start(self, *arguments: str) -> psutil.Popen:
        with self._log.open("ab") as log:
            command = [sys.executable, "-m", "zoofleet", *arguments]
            return psutil.Popen(command, env=self._environment, stdout=log, stderr=log)

    def _servers(self) -> Costs:
        costs: Costs = defaultdict(lambda: np.zeros(2))
        for server in self._up.children():
            role = next((each for each in ("worker", "scheduler") if each in server.cmdline()), "Redis")
            costs[role] += sum(server.cpu_times()[:2]), self._gil_seconds(server.pid)
            costs["children"][0] += sum(server.cpu_times()[2:4])
            for child in server.children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    costs["children"][0] += sum(child.cpu_times()[:4])
        return costs

    def _download_threads(self) -> dict[int, float]:
        """Return the CPU seconds of each download thread."""
        seconds: dict[int, float] = defaultdict(float)
        for server in self._up.children():
            for thread in server.threads():
                if (self._clocks / f"download-{thread.id}").exists():
                    seconds[thread.id] = thread.user_time + thread.system_time
        return seconds

    def _gil_seconds(self, pid: int) -> float:
        file = self._clocks / str(pid)
        return np.fromfile(file, np.int64)[1::3].sum() / 1e9 if file.exists() else 0.0


def video_of(row: str) -> str | None:
    return next((name for name in VIDEOS if name in row), None)


def frames_of(row: str, count: int) -> int:
    frames = CLIP_FRAMES if row.startswith("clips") else max(count // IMAGES_PER_FRAME, 2)
    return min(frames, MAX_FILE_FRAMES) if row.startswith("file") else frames


def results_of(row: str, count: int) -> int:
    if row.startswith("clips"):
        return max(count // IMAGES_PER_CLIP, 1)
    return frames_of(row, count) - row.endswith("flows") if video_of(row) else count


def encode_video(name: str) -> None:
    """Write two seconds of a video of `VIDEOS`."""
    size, bit_rate = VIDEOS[name]
    with av.open(f"testsrc2=s={size}:r=25:d=2", format="lavfi") as source, av.open(f"{name}.mp4", "w") as target:
        stream = target.add_stream("libx264", 25, {"preset": "veryfast", "bf": "0", "b": bit_rate})
        stream.width, stream.height = map(int, size.split("x"))
        for frame in source.decode(video=0):
            frame.pict_type = av.video.frame.PictureType.NONE
            target.mux(stream.encode(frame))
        target.mux(stream.encode())


def repeat_video(name: str, path: str, frames: int) -> None:
    """Repeat the packets of an encoded video up to a number of frames."""
    with av.open(f"{name}.mp4") as source, av.open(path, "w") as target:
        stream = target.add_stream_from_template(source.streams.video[0])
        packets = [packet for packet in source.demux() if packet.size]
        for number, original in enumerate(islice(cycle(packets), frames)):
            packet = av.Packet(bytes(original))
            packet.stream, packet.is_keyframe = stream, original.is_keyframe
            packet.pts, packet.dts, packet.duration, packet.time_base = number, number, 1, Fraction(1, 25)
            target.mux(packet)


def write_videos(rows: Sequence[str], counts: dict[str, int]) -> None:
    """Write the videos and clips that some rows need to each folder."""
    names = {row: name for row in rows if (name := video_of(row))}
    for name in set(names.values()):
        encode_video(name)
    for (row, name), (folder, count) in product(names.items(), counts.items()):
        repeat_video(name, f"{folder}/{row}.mp4", frames_of(row, count))
        if row.startswith("clips"):
            Path(folder, "clips").mkdir()
            for number in range(results_of(row, count)):
                os.link(f"{folder}/{row}.mp4", f"{folder}/clips/{number}.mp4")


def write_inputs(folder: Path, photos: Sequence[Path], count: int) -> None:
    """Repeat the photos as files, and as tar shards."""
    (folder / "files").mkdir(parents=True)
    with tarfile.open(folder / "0.tar", "w", dereference=True) as shard:
        for number, photo in enumerate(islice(cycle(photos), min(count, SHARD_IMAGES))):
            shard.add(shutil.copyfile(photo, folder / f"files/{number}.jpg"), f"{number}.jpg")
    for number in range(SHARD_IMAGES, count):
        os.link(folder / f"files/{number % SHARD_IMAGES}.jpg", folder / f"files/{number}.jpg")
    for number in range(1, count // SHARD_IMAGES):
        os.link(folder / "0.tar", folder / f"{number}.tar")


def serve_inputs(stack: ExitStack, work: Path, counts: dict[str, int]) -> None:
    """Serve each folder's photos with nginx, which also stands in for S3, and write lists of their URLs and objects."""
    ports, config = {row: free_port() for row in WEB_ROWS}, work / "nginx.conf"
    roots = {row: f"{host}:{ports[row]}" for row, host in WEB_ROWS.items()}
    config.write_text(NGINX.format(folder=work, **ports))
    certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"
    files = ("-addext", "subjectAltName=DNS:localhost", "-keyout", work / "site.key", "-out", work / "site.pem")
    subprocess.run([*certificate.split(), *files], check=True, capture_output=True)
    user = ["-g", "user root;"] if os.geteuid() == 0 else []  # its default group may not exist
    server = stack.enter_context(subprocess.Popen([program("nginx", "nginx=1"), "-c", config, "-e", "stderr", *user]))
    stack.callback(server.terminate)
    os.environ.update(s3_environment(roots["urls"]), SSL_CERT_FILE=str(work / "site.pem"))
    for folder, count in counts.items():
        for name, root in (("objects", "s3:/"), *roots.items()):
            lines = (f"{root}/{folder}/files/{number}.jpg\n" for number in range(count))
            (work / folder / f"{name}.txt").write_text("".join(lines))


def write_yolo(path: Path, *, masks: bool = False) -> None:
    """Write a model with YOLO11n's shapes that finds the same objects in any image, each with ten anchors."""
    random = np.random.default_rng(0)
    columns = np.zeros((1, 116 if masks else 84, 8400), np.float32)
    columns[0, :4] = random.uniform(200, 400, (4, 840)).repeat(10, axis=1)
    anchors = np.arange(10 * OBJECTS)
    columns[0, 4 + anchors // 10, anchors] = random.uniform(0.6, 0.9, len(anchors))
    model = onnx.parser.parse_model("""
        <ir_version: 9, opset_import: ["" : 17]>
        yolo (float[N, 3, 640, 640] images) => (float[N, 84, 8400] output0)
        <int64[3] starts = {0, 320, 320}, int64[3] ends = {1, 321, 321}, int64[3] axes = {1, 2, 3},
         float scale = {0.01}>
        {
            pixel = Slice(images, starts, ends, axes)
            level = ReduceMax<axes = [3], keepdims = 0>(pixel)
            change = Mul(level, scale)
            output0 = Add(change, columns)
        }""")
    if masks:
        columns[0, 84:] = random.normal(size=(32, 8400))
        cells = random.normal(size=(32, 8, 8)).astype(np.float32)
        prototypes = np.array([[Image.fromarray(each).resize((160, 160)) for each in cells]])
        model.graph.initializer.append(onnx.numpy_helper.from_array(prototypes, "prototypes"))
        model.graph.node.append(onnx.helper.make_node("Mul", ["pixel", "scale"], ["shift"]))
        model.graph.node.append(onnx.helper.make_node("Add", ["shift", "prototypes"], ["output1"]))
        model.graph.output[0].type.tensor_type.shape.dim[1].dim_value = columns.shape[1]
        shape: list[str | int] = ["N", 32, 160, 160]
        model.graph.output.append(onnx.helper.make_tensor_value_info("output1", onnx.TensorProto.FLOAT, shape))
    model.graph.initializer.append(onnx.numpy_helper.from_array(columns, "columns"))
    names = str({label: f"class {label}" for label in range(80)})
    task = "segment" if masks else "detect"
    onnx.helper.set_model_props(model, {"stride": "32", "task": task, "imgsz": "[640, 640]", "names": names})
    onnx.save(model, path)


def build_clock(clocks: Path) -> None:
    compiler = [os.environ.get("CC", "cc"), "-O2", "-shared", "-fPIC", HERE.parent / "harness/gil_clock.c"]
    subprocess.run([*compiler, "-o", clocks / "gil_clock.so", "-ldl"], check=True)


def built_tree(revision: str) -> Path:
    """Return the sources of a commit with their kernels. They are kept for the next run."""
    commit = subprocess.check_output(["git", "rev-parse", revision], cwd=HERE, text=True).strip()
    folder = HERE.parents[1] / "build/feeding" / commit
    if not (folder / "build/ops/libzoofleet_ops.so").exists():
        shutil.rmtree(folder, ignore_errors=True)
        extract(commit, folder)
        for arguments in (("-S", "csrc", "-B", "build/ops"), ("--build", "build/ops", "--parallel")):
            subprocess.run(["cmake", *arguments], cwd=folder, stdout=subprocess.DEVNULL, check=True)
    return folder


def measure(clusters: dict[str, Cluster], row: str, counts: dict[str, int], rounds: int) -> None:
    """Print each cluster's medians. The start of the command, as in a job of one image, does not count."""
    runs: dict[str, list[Costs]] = defaultdict(list)
    for cluster in clusters.values():
        cluster.submit(row, "warm-up", counts["warm-up"])
    for _ in range(rounds):
        for name, cluster in clusters.items():
            start = cluster.submit(row, "start", 1)["command"]
            costs = cluster.submit(row, "all", counts["all"])
            runs[name].append(costs | {"command": np.maximum(costs["command"] - start, 0)})
    count = results_of(row, counts["all"])
    for name, found in runs.items():
        cpu, gil = np.median([[costs[role] for role in ROLES] for costs in found], axis=0).T / count * 1e6
        cells = [f"{total:,.0f} / {held:,.0f}" for total, held in zip(cpu[:3], gil, strict=False)]
        thread = np.median([costs["thread"] for costs in found]) / count * 1e6
        limits = 1e6 / max(gil[0], thread), 1e6 / max(*gil[1:], cpu[3])
        cells += [f"{each:,.0f}" for each in (*cpu[3:], thread, *limits)]
        print(f"| {row} | {name} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("photos", type=Path, help="a folder of JPEGs, which are repeated")
    parser.add_argument(
        "--items",
        type=int,
        default=8000,
        help=f"images per job, or {IMAGES_PER_FRAME} times its frames, or {IMAGES_PER_CLIP} times its clips",
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rows", nargs="+", choices=[*ROWS, *MORE_ROWS], default=[*ROWS])
    parser.add_argument("--baseline", metavar="COMMIT")
    arguments = parser.parse_args()
    photos = sorted(arguments.photos.resolve().glob("*.[jJ][pP]*[gG]"))
    if not photos or arguments.items < 1 or arguments.items % min(arguments.items, SHARD_IMAGES):
        parser.error(f"name a folder that contains JPEG files, and up to {SHARD_IMAGES} items or a multiple of that")
    print(f"On: {Machine.here()}\nµs per result: CPU time / of which with the GIL. Limits are in results/s.\n")
    with tempfile.TemporaryDirectory(prefix="zf-feeding-") as name, ExitStack() as stack:
        clocks, work = Path(name), Path(name, "work")
        build_clock(clocks)
        warm_up = 2 * SHARD_IMAGES if arguments.items > 4 * SHARD_IMAGES else max(arguments.items // 4, 1)
        counts = {"start": 1, "warm-up": warm_up, "all": arguments.items}
        for inputs, count in counts.items():
            write_inputs(work / inputs, photos, count)
        write_yolo(work / "yolo.onnx")
        write_yolo(work / "yolo-masks.onnx", masks=True)
        stack.enter_context(chdir(work))
        write_videos(arguments.rows, counts)
        if {"objects", *WEB_ROWS} & {*arguments.rows}:
            serve_inputs(stack, work, counts)
        clusters = {"this tree": Cluster(stack, clocks, None)}
        if arguments.baseline:
            clusters[arguments.baseline] = Cluster(stack, clocks, built_tree(arguments.baseline))
        print(
            f"| command | version | {' | '.join(ROLES)} | busiest download thread | limit per worker | limit per job |"
        )
        print("| --- " * (len(ROLES) + 5) + "|")
        for row in arguments.rows:
            measure(clusters, row, counts, arguments.rounds)


if __name__ == "__main__":
    main()
