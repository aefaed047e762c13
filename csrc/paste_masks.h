// Coordinate mapping and interpolation for "pasting" a mask: resizing a low-resolution instance mask to its
// box in the image. Shared by the CPU kernel (paste_masks.cpp) and the CUDA kernel (paste_masks.cu).

#ifndef ZOOFLEET_PASTE_MASKS_H_
#define ZOOFLEET_PASTE_MASKS_H_

#include <cmath>
#include <cstdint>

#include "iou.h"
#include "zoofleet_ops.h"

namespace zoofleet {

// Describes how one axis of a low-resolution mask is resized to its box in the image. The mask has `side`
// values along the axis, and is padded with one zero at each end. `scale` is the number of mask values per
// image pixel.
struct Stretch {
    // The resized mask starts at image pixel `first`, which may be outside the image. [begin, end) is the
    // range of pixels that it covers inside the image.
    int64_t first, begin, end;
    int64_t side;
    float scale;
};

// Returns the mapping that resizes a mask axis of `side` values to the image pixels `first` through `last`,
// inclusive. `length` is the image size along that axis. The sums use unsigned integers, so that extreme
// coordinates wrap around like PyTorch's int64 arithmetic instead of causing undefined behavior.
ZOOFLEET_HOST_DEVICE inline Stretch make_stretch(int64_t first, int64_t last, int64_t length, int64_t side) {
    const int64_t wide =
        static_cast<int64_t>(static_cast<uint64_t>(last) - static_cast<uint64_t>(first) + 1u);
    const int64_t span = wide < 1 ? 1 : wide;
    const int64_t stop = static_cast<int64_t>(static_cast<uint64_t>(first) + static_cast<uint64_t>(span));
    const int64_t begin = first < 0 ? 0 : first;
    const int64_t end = stop > length ? length : stop;
    // Compute (side + 2) / span as (1 / span) * (side + 2). PyTorch divides a scalar by a tensor in this way,
    // so the rounding is identical.
    const float scale = 1.0f / static_cast<float>(span) * static_cast<float>(side + 2);
    return Stretch{first, begin, end < begin ? begin : end, side, scale};
}

// The two mask values that an image pixel is interpolated from along one axis: their indices, `low` and
// `low + 1`, and their weights. The indices refer to the mask after padding it with one zero at each end, so
// index 1 is the first real value.
struct Between {
    int32_t low;
    float low_weight, high_weight;
};

ZOOFLEET_HOST_DEVICE inline float closeness(float a, float b) {
    const float weight = 1.0f - std::fabs(a - b);
    return weight > 0.0f ? weight : 0.0f;
}

ZOOFLEET_HOST_DEVICE inline Between locate(const Stretch& axis, int64_t pixel) {
    float source = (static_cast<float>(pixel - axis.first) + 0.5f) * axis.scale - 0.5f;
    const float most = static_cast<float>(axis.side + 1);
    source = source < 0.0f ? 0.0f : source > most ? most : source;
    const float low = std::floor(source);
    return Between{static_cast<int32_t>(low), closeness(source, low), closeness(source, low + 1.0f)};
}

// Returns `low_weight * low + high_weight * high`, computed in double precision. The product of two floats is
// exact in double, so the result is the same whether or not the compiler uses fused multiply-add. A mask
// pixel near the threshold is therefore classified identically on every device.
ZOOFLEET_HOST_DEVICE inline float mix(float low_weight, float low, float high_weight, float high) {
    return static_cast<float>(static_cast<double>(low_weight) * static_cast<double>(low) +
                              static_cast<double>(high_weight) * static_cast<double>(high));
}

inline bool valid(const zoofleet_paste_params& p) {
    return p.masks >= 0 && p.side > 0 && p.side <= 1 << 20 && p.height >= 0 && p.height <= INT32_MAX &&
           p.width >= 0 && p.width <= INT32_MAX;
}

}  // namespace zoofleet

#endif  // ZOOFLEET_PASTE_MASKS_H_
