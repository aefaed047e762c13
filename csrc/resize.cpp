// CPU kernels that resize and normalize uint8 images, matching the arithmetic of Pillow's resampling.
//
// Each thread produces a range of output rows, in two passes. The horizontal pass resizes the required input
// rows to the output width, and stores them in a buffer named `narrow`. It transposes 16 rows at a time, so
// that SIMD instructions can apply the same filter weight to all 16. The vertical pass computes each output
// row as a weighted sum of rows of `narrow`, and optionally normalizes the bytes with a lookup table.

#include "resize.h"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <vector>

#include "parallel.h"
#include "zoofleet_ops.h"
#ifdef __x86_64__
#include "resize_avx2.h"
#endif

namespace zoofleet {
namespace {

constexpr int64_t kRows = 16;
// Number of input bytes per additional thread. For less work, starting a thread costs more than it saves.
constexpr int64_t kShare = 1 << 16;

// An image whose pixels are three adjacent bytes. The strides are in bytes.
struct View {
    const uint8_t* data;
    int64_t row_stride, column_stride;

    const uint8_t* at(int64_t y, int64_t x) const { return data + y * row_stride + x * column_stride; }
};

ZOOFLEET_INLINE void zip(const uint8_t* __restrict a, const uint8_t* __restrict b, int64_t count,
                         uint8_t* __restrict out) {
    for (int64_t i = 0; i < count; ++i) {
        out[2 * i] = a[i];
        out[2 * i + 1] = b[i];
    }
}

// Transposes the first `rows` rows of the image into `block`, of shape (width * 3, kRows). If there are fewer
// than `kRows` rows, the last one is repeated.
ZOOFLEET_INLINE void transpose(View image, int64_t rows, int64_t width, uint8_t* __restrict block) {
    const uint8_t* starts[kRows];
    for (int64_t r = 0; r < kRows; ++r) starts[r] = image.at(std::min(r, rows - 1), 0);
    // Number of pixels per row that the fast loop below transposes at once. It transposes 16 rows by
    // interleaving their bytes (`zip`) in four rounds, which the compiler can vectorize.
    constexpr int64_t kRun = 64;
    constexpr int64_t n = kRun * kChannels;
    int64_t x = 0;
    for (; image.column_stride == kChannels && x + kRun <= width; x += kRun) {
        uint8_t a[kRows * n], b[kRows * n];
        const int64_t i = x * kChannels;
        for (int64_t r = 0; r < 8; ++r) zip(starts[r] + i, starts[r + 8] + i, n, a + r * 2 * n);
        zip(a, a + 8 * n, 8 * n, b);
        zip(b, b + 8 * n, 8 * n, a);
        zip(a, a + 8 * n, 8 * n, block + i * kRows);
    }
    for (; x < width; ++x) {
        for (int64_t r = 0; r < kRows; ++r) {
            const uint8_t* pixel = starts[r] + x * image.column_stride;
            for (int64_t c = 0; c < kChannels; ++c) block[(x * kChannels + c) * kRows + r] = pixel[c];
        }
    }
}

// Horizontal pass of the resize: resizes the first `rows` rows of the image to the output width, and writes
// them to `narrow`, of shape (rows, out_width * 3). Output column x is a weighted sum of `p.column_taps`
// input columns, starting at column `firsts[x]`. `block` is scratch memory.
ZOOFLEET_CLONES void narrow_rows(const zoofleet_resize_params& p, View image, int64_t rows,
                                 const int32_t* firsts, const int32_t* weights, uint8_t* __restrict block,
                                 uint8_t* __restrict narrow) {
    constexpr int64_t kLanes = kChannels * kRows;
    const int64_t out_width = p.out_width, taps = p.column_taps;
    transpose(image, rows, p.width, block);
    for (int64_t x = 0; x < out_width; ++x) {
        int32_t sums[kLanes];
        for (int64_t i = 0; i < kLanes; ++i) sums[i] = kHalf;
        for (int64_t k = 0; k < taps; ++k) {
            const int32_t weight = weights[x * taps + k];
            const uint8_t* pixels = block + (firsts[x] + k) * kLanes;
            for (int64_t i = 0; i < kLanes; ++i) sums[i] += weight * pixels[i];
        }
        uint8_t bytes[kLanes];
        for (int64_t i = 0; i < kLanes; ++i) bytes[i] = to_byte(sums[i]);
        for (int64_t r = 0; r < rows; ++r) {
            uint8_t* pixel = narrow + (r * out_width + x) * kChannels;
            for (int64_t c = 0; c < kChannels; ++c) pixel[c] = bytes[c * kRows + r];
        }
    }
}

// Vertical pass of the resize: computes one output row as a weighted sum of `p.row_taps` consecutive rows.
// These have already been resized horizontally, and `narrow` points to the first one. Writes `out_width * 3`
// values to `bytes`. `sums` is scratch memory.
ZOOFLEET_CLONES void weigh_rows(const zoofleet_resize_params& p, const uint8_t* narrow,
                                const int32_t* weights, int32_t* __restrict sums, uint8_t* __restrict bytes) {
    const int64_t line = p.out_width * kChannels;
    for (int64_t i = 0; i < line; ++i) sums[i] = kHalf;
    for (int64_t k = 0; k < p.row_taps; ++k) {
        const int32_t weight = weights[k];
        const uint8_t* row = narrow + k * line;
        for (int64_t i = 0; i < line; ++i) sums[i] += weight * row[i];
    }
    for (int64_t i = 0; i < line; ++i) bytes[i] = to_byte(sums[i]);
}

template <typename T>
void look_up(const zoofleet_resize_params& p, const uint8_t* bytes, const T* table, int64_t y, T* output) {
    for (int64_t c = 0; c < kChannels; ++c) {
        T* row = output + (c * p.out_height + y) * p.out_width;
        for (int64_t x = 0; x < p.out_width; ++x) row[x] = table[c * kLevels + bytes[x * kChannels + c]];
    }
}

// Computes the rows [begin, end) of the resized image, and passes each one to `store(y, bytes)`.
template <typename Store>
void resize(const zoofleet_resize_params& p, const zoofleet_resize_taps& taps, View image, int64_t begin,
            int64_t end, const Store& store) {
    const auto bounds = std::minmax_element(taps.row_firsts + begin, taps.row_firsts + end);
    const int64_t first = *bounds.first, last = *bounds.second + p.row_taps;
    const int64_t line = p.width * kChannels, out_line = p.out_width * kChannels;
#ifdef __x86_64__
    if (image.column_stride == kChannels && __builtin_cpu_supports("avx2")) {
        const auto read = [&](int64_t y, uint8_t* row) {
            std::memcpy(row, image.at(y, 0), static_cast<std::size_t>(line));
        };
        return avx2::resize(p, taps, first, last, begin, end, read, store);
    }
#endif
    std::vector<uint8_t> block(static_cast<std::size_t>(line * kRows));
    std::vector<uint8_t> narrow(static_cast<std::size_t>((last - first) * out_line));
    for (int64_t y = first; y < last; y += kRows) {
        const View rows{image.at(y, 0), image.row_stride, image.column_stride};
        narrow_rows(p, rows, std::min(kRows, last - y), taps.column_firsts, taps.column_weights, block.data(),
                    narrow.data() + (y - first) * out_line);
    }
    std::vector<int32_t> sums(static_cast<std::size_t>(out_line));
    std::vector<uint8_t> bytes(static_cast<std::size_t>(out_line));
    for (int64_t y = begin; y < end; ++y) {
        weigh_rows(p, narrow.data() + (taps.row_firsts[y] - first) * out_line,
                   taps.row_weights + y * p.row_taps, sums.data(), bytes.data());
        store(y, bytes.data());
    }
}

template <typename T>
int32_t resize_threaded(const zoofleet_resize_params& p, const zoofleet_resize_taps& taps,
                        const uint8_t* image, const void* table, int64_t threads, void* output) {
    const int64_t shares = std::min(threads, 1 + p.height * p.width * kChannels / kShare);
    parallel_for(shares, p.out_height, [&](int64_t begin, int64_t end) {
        if (begin == end) return;
        resize(p, taps, {image, p.width * kChannels, kChannels}, begin, end,
               [&](int64_t y, const uint8_t* bytes) {
                   look_up(p, bytes, static_cast<const T*>(table), y, static_cast<T*>(output));
               });
    });
    return ZOOFLEET_OK;
}

// Evaluates the resampling filter at `distance` from its center. The filter is a triangle for bilinear
// resizing, and Keys' cubic kernel with a = -0.5 for bicubic resizing.
double filter(double distance, bool bicubic) {
    const double x = std::fabs(distance), a = -0.5;
    if (!bicubic) return x < 1 ? 1 - x : 0;
    if (x < 1) return ((a + 2) * x - (a + 3)) * x * x + 1;
    return x < 2 ? (((x - 5) * x + 8) * x - 4) * a : 0;
}

// The range [begin, end) of input pixels along one axis that the resampling filter reads for one output
// pixel.
struct Window {
    double center, stretch;
    int64_t begin, end;

    Window(const zoofleet_resize_axis& axis, int64_t index) {
        const double scale = static_cast<double>(axis.full) / static_cast<double>(axis.out);
        stretch = std::max(scale, 1.0);
        center = (static_cast<double>(std::clamp<int64_t>(index, 0, axis.out - 1)) + 0.5) * scale;
        const double support = (axis.bicubic ? 2.0 : 1.0) * stretch;
        begin = std::max<int64_t>(static_cast<int64_t>(center - support + 0.5), 0);
        end = std::min(static_cast<int64_t>(center + support + 0.5), axis.full);
    }

    double weight(int64_t pixel, bool bicubic) const {
        return filter((static_cast<double>(pixel) - center + 0.5) * (1.0 / stretch), bicubic);
    }
};

// Resampling weights for one axis of a resize. Output pixel i is a weighted sum of `count` consecutive input
// pixels, starting at pixel `origin + firsts[i]`. Its weights start at `weights[i * count]`. The whole output
// reads only the input pixels [origin, origin + length).
struct Taps {
    int64_t count, origin, length;
    std::vector<int32_t> firsts, weights;

    explicit Taps(const zoofleet_resize_axis& axis)
        : count(zoofleet_resize_axis_taps(&axis, nullptr, nullptr)),
          firsts(static_cast<std::size_t>(axis.count)),
          weights(static_cast<std::size_t>(axis.count * count)) {
        zoofleet_resize_axis_taps(&axis, firsts.data(), weights.data());
        origin = firsts.front();
        length = firsts.back() + count - origin;
        for (int32_t& first : firsts) first -= static_cast<int32_t>(origin);
    }
};

bool is_whole(const zoofleet_resize_axis& axis) {
    return axis.out == axis.full && axis.start == 0 && axis.count == axis.full;
}

// Copies an RGB image to contiguous memory. If the pixels of a row are not adjacent in the source, as in a
// rotated view, the image is copied in vertical strips of 64 pixels for better cache locality.
void copy(View image, int64_t height, int64_t width, uint8_t* __restrict output) {
    const int64_t strip = image.column_stride == kChannels ? width : 64;
    for (int64_t left = 0; left < width; left += strip) {
        for (int64_t y = 0; y < height; ++y) {
            uint8_t* row = output + y * width * kChannels;
            if (image.column_stride == kChannels) {
                std::memcpy(row, image.at(y, 0), static_cast<std::size_t>(width * kChannels));
                continue;
            }
            for (int64_t x = left; x < std::min(left + strip, width); ++x) {
                std::memcpy(row + x * kChannels, image.at(y, x), kChannels);
            }
        }
    }
}

void resize_bytes(const zoofleet_resize_axis& rows, const zoofleet_resize_axis& columns, View image,
                  uint8_t* output) {
    if (is_whole(rows) && is_whole(columns)) return copy(image, rows.full, columns.full, output);
    const Taps down(rows), across(columns);
    const zoofleet_resize_params p{down.length, across.length, rows.count, columns.count,
                                   down.count,  across.count,  1};
    const zoofleet_resize_taps taps{down.firsts.data(), down.weights.data(), across.firsts.data(),
                                    across.weights.data()};
    image.data = image.at(down.origin, across.origin);
    const int64_t line = columns.count * kChannels;
    resize(p, taps, image, 0, rows.count, [&](int64_t y, const uint8_t* bytes) {
        std::memcpy(output + y * line, bytes, static_cast<std::size_t>(line));
    });
}

}  // namespace
}  // namespace zoofleet

int32_t zoofleet_resize_normalize(const zoofleet_resize_params* params, const zoofleet_resize_taps* taps,
                                  const uint8_t* image, const void* table, int32_t threads, void* output) {
    if (!zoofleet::valid(*params)) return ZOOFLEET_INVALID_ARGUMENT;
    return zoofleet::guarded([&]() -> int32_t {
        return params->value_bytes == 2
                   ? zoofleet::resize_threaded<uint16_t>(*params, *taps, image, table, threads, output)
                   : zoofleet::resize_threaded<uint32_t>(*params, *taps, image, table, threads, output);
    });
}

int64_t zoofleet_resize_axis_taps(const zoofleet_resize_axis* axis, int32_t* firsts, int32_t* weights) {
    int64_t taps = 1;
    for (int64_t i = 0; i < axis->count; ++i) {
        const zoofleet::Window window(*axis, axis->start + i);
        taps = std::max(taps, window.end - window.begin);
    }
    for (int64_t i = 0; firsts != nullptr && i < axis->count; ++i) {
        const int64_t index = axis->start + i;
        const zoofleet::Window window(*axis, index);
        // Every output pixel reads exactly `taps` consecutive input pixels, starting at `first`. If that
        // range would extend past the end of the image, move it back. The extra pixels get a weight of 0.
        const int64_t first = std::min(window.begin, axis->full - taps);
        firsts[i] = static_cast<int32_t>(first);
        std::fill_n(weights + i * taps, taps, 0);
        if (index < 0 || index >= axis->out) continue;
        double total = 0;
        for (int64_t x = window.begin; x < window.end; ++x) total += window.weight(x, axis->bicubic);
        for (int64_t x = window.begin; x < window.end; ++x) {
            const double weight = window.weight(x, axis->bicubic) / (total == 0 ? 1 : total);
            weights[i * taps + x - first] =
                static_cast<int32_t>(weight * (1 << zoofleet::kBits) + std::copysign(0.5, weight));
        }
    }
    return taps;
}

int32_t zoofleet_resize_bytes(const zoofleet_resize_axis* rows, const zoofleet_resize_axis* columns,
                              const uint8_t* image, int64_t row_stride, int64_t column_stride,
                              uint8_t* output) {
    for (const zoofleet_resize_axis* axis : {rows, columns}) {
        if (axis->full < 1 || axis->out < 1 || axis->count < 1) return ZOOFLEET_INVALID_ARGUMENT;
    }
    return zoofleet::guarded([&]() -> int32_t {
        zoofleet::resize_bytes(*rows, *columns, {image, row_stride, column_stride}, output);
        return ZOOFLEET_OK;
    });
}

void zoofleet_look_up(const uint8_t* const* images, int64_t count, int64_t pixels, const float* table,
                      int32_t interleaved, int32_t reversed, float* output) {
    using zoofleet::kChannels;
    const int64_t pixel_stride = interleaved ? kChannels : 1;
    int64_t channel_stride = interleaved ? 1 : pixels;
    if (reversed) output += (kChannels - 1) * channel_stride, channel_stride = -channel_stride;
    for (int64_t n = 0; n < count; ++n) {
        const uint8_t* __restrict bytes = images[n];
        float* __restrict values = output + n * pixels * kChannels;
        for (int64_t i = 0; i < pixels; ++i) {
            for (int64_t c = 0; c < kChannels; ++c) {
                values[i * pixel_stride + c * channel_stride] =
                    table[c * zoofleet::kLevels + bytes[i * kChannels + c]];
            }
        }
    }
}
