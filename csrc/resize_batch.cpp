// Rotates, resizes, crops and pads a batch of images in one call. The resizing itself is done one image at a
// time, by the kernels in resize.cpp and bilinear.cpp.

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <vector>

#include "parallel.h"
#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

constexpr int64_t kColors = 3;

struct View {
    const uint8_t* data;
    int64_t height, width, row_stride, column_stride;
};

View upright(const zoofleet_resize_job& job, const uint8_t* images) {
    View view{images + job.source, job.source_height, job.source_width, job.source_width * kColors, kColors};
    const int64_t turn = job.orientation;
    if (turn == 3 || turn == 4 || turn == 6 || turn == 7) {
        view.data += (view.height - 1) * view.row_stride;
        view.row_stride = -view.row_stride;
    }
    if (turn == 2 || turn == 3 || turn == 7 || turn == 8) {
        view.data += (view.width - 1) * view.column_stride;
        view.column_stride = -view.column_stride;
    }
    return turn < 5 ? view : View{view.data, view.width, view.height, view.column_stride, view.row_stride};
}

// Computes the crop along one axis. An image is resized from `full` to `resized` pixels, and placed at
// `offset` (which may be negative) in an output of `length` pixels. Returns resize parameters that select
// only the resized pixels that fall inside the output.
zoofleet_resize_axis visible(int64_t full, int64_t resized, int64_t offset, int64_t length, int64_t filter) {
    const int64_t start = std::max<int64_t>(-offset, 0);
    return {full, resized, start, std::min(resized, length - offset) - start, filter == ZOOFLEET_BICUBIC};
}

int32_t run(const zoofleet_resize_job& job, View image, std::vector<uint8_t>& scratch, uint8_t* output) {
    const auto rows = visible(image.height, job.resized_height, job.top, job.height, job.filter);
    const auto columns = visible(image.width, job.resized_width, job.left, job.width, job.filter);
    if (rows.count < 1 || columns.count < 1) return ZOOFLEET_INVALID_ARGUMENT;
    if (rows.count < job.height || columns.count < job.width) {
        std::fill_n(output, job.height * job.width * kColors, static_cast<uint8_t>(job.fill));
    }
    output += ((job.top + rows.start) * job.width + job.left + columns.start) * kColors;

    // Resize directly into `output` if possible (`is_direct`). Otherwise, resize into `scratch` and copy the
    // visible part. That is necessary if the output has padding on the left or right, because the resize
    // functions write rows without gaps. It is also necessary for cropping with the OpenCV filter, which
    // always produces the whole resized image.
    const bool is_opencv = job.filter == ZOOFLEET_BILINEAR_OPENCV;
    const int64_t height = is_opencv ? rows.out : rows.count, width = is_opencv ? columns.out : columns.count;
    const bool is_direct = height == rows.count && width == columns.count && width == job.width;
    if (!is_direct) scratch.resize(static_cast<std::size_t>(height * width * kColors));
    uint8_t* resized = is_direct ? output : scratch.data();
    int32_t status;
    if (is_opencv) {
        const zoofleet_bilinear_params p{image.height,        image.width, image.row_stride,
                                         image.column_stride, height,      width};
        status = zoofleet_bilinear_opencv(&p, image.data, resized);
        resized += (rows.start * width + columns.start) * kColors;
    } else {
        status = zoofleet_resize_bytes(&rows, &columns, image.data, image.row_stride, image.column_stride,
                                       resized);
    }
    for (int64_t y = 0; !is_direct && y < rows.count; ++y) {
        std::copy_n(resized + y * width * kColors, columns.count * kColors, output + y * job.width * kColors);
    }
    return status;
}

}  // namespace
}  // namespace zoofleet

int32_t zoofleet_resize_batch(const zoofleet_resize_job* jobs, int64_t count, const uint8_t* images,
                              int64_t image_bytes, uint8_t* output, int64_t output_bytes) {
    using zoofleet::kColors;
    return zoofleet::guarded([&]() -> int32_t {
        std::vector<uint8_t> scratch;
        for (int64_t i = 0; i < count; ++i) {
            const zoofleet_resize_job& job = jobs[i];
            if (std::min(job.source, job.target) < 0 || std::min(job.source_height, job.source_width) < 1 ||
                job.source + job.source_height * job.source_width * kColors > image_bytes ||
                job.target + job.height * job.width * kColors > output_bytes) {
                return ZOOFLEET_INVALID_ARGUMENT;
            }
            const int32_t status =
                zoofleet::run(job, zoofleet::upright(job, images), scratch, output + job.target);
            if (status != ZOOFLEET_OK) return status;
        }
        return ZOOFLEET_OK;
    });
}
