"""A script that decodes one HEIC image. It runs in its own process because pi-heif crashes on some damaged files.

It takes the pixel limit as its argument and the file on standard input. It writes the pixels, unless they exceed the
limit, followed by a line end and `MODE WIDTH HEIGHT STRIDE`. It imports nothing of Zoofleet, so that it starts quickly.
"""

from __future__ import annotations

import sys

import pi_heif


def main() -> None:
    """Decode the primary image, with the container's rotation applied."""
    pi_heif.options.THUMBNAILS = pi_heif.options.DEPTH_IMAGES = pi_heif.options.AUX_IMAGES = False
    file = pi_heif.open_heif(sys.stdin.buffer.read(), convert_hdr_to_8bit=True, remove_stride=False)
    image, stride = file[file.primary_index], 0
    if image.size[0] * image.size[1] <= int(sys.argv[1]):
        sys.stdout.buffer.write(image.data)
        stride = image.stride
    sys.stdout.buffer.write(f"\n{image.mode} {image.size[0]} {image.size[1]} {stride}".encode())


if __name__ == "__main__":
    main()
