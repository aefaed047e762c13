// Converts optical flow from separate x and y planes to interleaved (x, y) pairs, the layout in which it is
// saved. The same pass computes each pixel's speed, which is the length of its flow vector.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>

#include "parallel.h"
#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

constexpr float kMaxHalf = 65504.0f, kMinNormalHalf = 0x1p-14f;
constexpr uint32_t kExponentMask = 0x7f800000;
constexpr int kFloatDigits = 23, kDroppedDigits = 13, kExponentShift = 127 - 15;

template <typename To, typename From>
ZOOFLEET_INLINE To bit_cast(From from) {
    To to;
    std::memcpy(&to, &from, sizeof to);
    return to;
}

// Rounds `value` to the nearest finite float16 value (ties to even), and returns it as a float. Float32 has
// 13 more mantissa bits than float16. Adding a power of two about 2^13 times as large as the value makes the
// hardware round those bits away, and subtracting it again leaves the rounded value.
ZOOFLEET_INLINE float rounded(float value) {
    const float magnitude = std::fabs(value) > kMaxHalf ? kMaxHalf : std::fabs(value);
    const uint32_t exponent =
        std::max(bit_cast<uint32_t>(magnitude) & kExponentMask, bit_cast<uint32_t>(kMinNormalHalf));
    const float larger = bit_cast<float>(exponent + (kDroppedDigits << kFloatDigits));
    return std::copysign(magnitude + larger - larger, value);
}

// Returns the float16 bit pattern of `value`. Does not round: `value` must be exactly representable in
// float16, or NaN.
ZOOFLEET_INLINE uint16_t half_bits(float value) {
    const float magnitude = std::fabs(value);
    const uint32_t normal =
        (bit_cast<uint32_t>(magnitude) - (kExponentShift << kFloatDigits)) >> kDroppedDigits;
    const uint32_t subnormal = bit_cast<uint32_t>(magnitude + 0.5f) - bit_cast<uint32_t>(0.5f);
    const uint32_t bits = std::isnan(value) ? 0x7e00 : magnitude < kMinNormalHalf ? subnormal : normal;
    return static_cast<uint16_t>((bit_cast<uint32_t>(value) >> 16 & 0x8000) | bits);
}

// Returns the length of a flow vector. Uses double precision to match hypotf.
ZOOFLEET_INLINE float speed(double x, double y) { return static_cast<float>(std::sqrt(x * x + y * y)); }

ZOOFLEET_CLONES void row_to_floats(const float* xs, const float* ys, int64_t width, float* __restrict values,
                                   float* __restrict speeds) {
    for (int64_t at = 0; at < width; ++at) {
        const float x = xs[at], y = ys[at];
        values[2 * at] = x;
        values[2 * at + 1] = y;
        speeds[at] = speed(x, y);
    }
}

ZOOFLEET_CLONES void row_to_halves(const float* xs, const float* ys, int64_t width,
                                   uint16_t* __restrict values, float* __restrict speeds) {
    for (int64_t at = 0; at < width; ++at) {
        const float x = rounded(xs[at]), y = rounded(ys[at]);
        values[2 * at] = half_bits(x);
        values[2 * at + 1] = half_bits(y);
        speeds[at] = speed(x, y);
    }
}

}  // namespace
}  // namespace zoofleet

int32_t zoofleet_encode_flow(const float* flow, int64_t height, int64_t width, int64_t plane_stride,
                             int64_t row_stride, int32_t as_halves, void* values, float* speeds) {
    if (height < 0 || width < 0) return ZOOFLEET_INVALID_ARGUMENT;
    for (int64_t row = 0; row < height; ++row) {
        const float *xs = flow + row * row_stride, *ys = xs + plane_stride;
        const int64_t first = row * width;
        if (as_halves) {
            zoofleet::row_to_halves(xs, ys, width, static_cast<uint16_t*>(values) + 2 * first,
                                    speeds + first);
        } else {
            zoofleet::row_to_floats(xs, ys, width, static_cast<float*>(values) + 2 * first, speeds + first);
        }
    }
    return ZOOFLEET_OK;
}
