// Bilinear resizing without antialiasing, in torch's and in OpenCV's arithmetic. Each output pixel reads four
// input pixels, so shrinking a large image touches little of it.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <vector>

#include "parallel.h"
#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

constexpr int64_t kColors = 3;

// The byte offsets of the two pixels that an output pixel lies between, and its distance from the first.
struct Tap {
    int64_t first, second;
    float fraction;
};

// `position` maps an output pixel's center to the input, where pixel centers are integers.
template <typename Position>
std::vector<Tap> taps(int64_t length, int64_t out, int64_t stride, const Position& position) {
    std::vector<Tap> all(static_cast<std::size_t>(out));
    for (int64_t i = 0; i < out; ++i) {
        const float place = position(static_cast<double>(i) + 0.5), below = std::floor(place);
        const auto offset = [&](int64_t index) { return std::clamp<int64_t>(index, 0, length - 1) * stride; };
        const auto first = static_cast<int64_t>(below);
        all[static_cast<std::size_t>(i)] = {offset(first), offset(first + 1), place - below};
    }
    return all;
}

std::vector<Tap> torch_taps(int64_t length, int64_t out, int64_t stride) {
    const double scale = static_cast<float>(length) / static_cast<float>(out);
    return taps(length, out, stride,
                [=](double center) { return static_cast<float>(std::max(scale * center - 0.5, 0.0)); });
}

std::vector<Tap> opencv_taps(int64_t length, int64_t out, int64_t stride) {
    const double scale = static_cast<double>(length) / static_cast<double>(out);
    return taps(length, out, stride, [=](double center) { return static_cast<float>(scale * center - 0.5); });
}

ZOOFLEET_INLINE float mix(float from, float to, float fraction) { return from + fraction * (to - from); }

void resize_floats(const zoofleet_bilinear_params& p, const uint8_t* image, float* __restrict output) {
    const auto columns = torch_taps(p.width, p.out_width, p.column_stride);
    const int64_t plane = p.out_height * p.out_width;
    for (const Tap& row : torch_taps(p.height, p.out_height, p.row_stride)) {
        const uint8_t *above = image + row.first, *below = image + row.second;
        for (const Tap& column : columns) {
            for (int64_t c = 0; c < kColors; ++c) {
                const float left = mix(above[column.first + c], below[column.first + c], row.fraction);
                const float right = mix(above[column.second + c], below[column.second + c], row.fraction);
                output[c * plane] = mix(left, right, column.fraction) / 255;
            }
            ++output;
        }
    }
}

// The weights of a tap's two pixels, as multiples of 2^-11.
struct Weights {
    int32_t first, second;

    explicit Weights(const Tap& tap) : first(fixed(1 - tap.fraction)), second(fixed(tap.fraction)) {}
    static int32_t fixed(float weight) { return static_cast<int32_t>(std::nearbyint(weight * 2048)); }
};

void resize_fixed(const zoofleet_bilinear_params& p, const uint8_t* image, uint8_t* __restrict output) {
    const auto columns = opencv_taps(p.width, p.out_width, p.column_stride);
    const std::vector<Weights> across(columns.begin(), columns.end());
    for (const Tap& row : opencv_taps(p.height, p.out_height, p.row_stride)) {
        const Weights down(row);
        for (std::size_t x = 0; x < columns.size(); ++x) {
            // OpenCV drops these low bits so that its vector code fits into 16 bits.
            const auto weighted = [&](const uint8_t* line, int32_t weight) {
                const int32_t sum =
                    line[columns[x].first] * across[x].first + line[columns[x].second] * across[x].second;
                return (sum >> 4) * weight >> 16;
            };
            for (int64_t c = 0; c < kColors; ++c) {
                const int32_t sum = weighted(image + row.first + c, down.first) +
                                    weighted(image + row.second + c, down.second);
                *output++ = static_cast<uint8_t>((sum + 2) >> 2);
            }
        }
    }
}

template <typename T, typename Resize>
int32_t checked(const Resize& resize, const zoofleet_bilinear_params& p, const uint8_t* image, T* output) {
    if (std::min({p.height, p.width, p.out_height, p.out_width}) < 1) return ZOOFLEET_INVALID_ARGUMENT;
    return guarded([&]() -> int32_t {
        resize(p, image, output);
        return ZOOFLEET_OK;
    });
}

}  // namespace
}  // namespace zoofleet

int32_t zoofleet_bilinear_torch(const zoofleet_bilinear_params* params, const uint8_t* image, float* output) {
    return zoofleet::checked(zoofleet::resize_floats, *params, image, output);
}

int32_t zoofleet_bilinear_opencv(const zoofleet_bilinear_params* params, const uint8_t* image,
                                 uint8_t* output) {
    return zoofleet::checked(zoofleet::resize_fixed, *params, image, output);
}
