// Bilinear resizing without antialiasing, matching the arithmetic of torch or OpenCV. Each output pixel reads
// only four input pixels, so downscaling skips most of a large image.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <vector>

#ifdef __SSE2__
#include <emmintrin.h>
#endif

#include "parallel.h"
#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

constexpr int64_t kColors = 3;

// The two input pixels that one output pixel is interpolated from, along one axis. `first` and `second` are
// their byte offsets. The output is `(1 - fraction) * first pixel + fraction * second pixel`.
struct Tap {
    int64_t first, second;
    float fraction;
};

// For an axis that is resized from `length` to `out` pixels, returns the two input pixels to interpolate
// between for each output pixel. `stride` is the distance between input pixels in bytes. `position(i + 0.5)`
// must return the center of output pixel i in input coordinates, in which input pixel k is centered at k.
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

// The interpolation weights of two neighboring input pixels, in fixed point: 2048 represents 1.0.
struct Weights {
    int32_t first, second;

    explicit Weights(const Tap& tap) : first(fixed(1 - tap.fraction)), second(fixed(tap.fraction)) {}
    static int32_t fixed(float weight) { return static_cast<int32_t>(std::nearbyint(weight * 2048)); }
};

// Vertical pass of the resize: blends two horizontally resized rows into one row of output bytes, with the
// same fixed-point rounding as OpenCV.
ZOOFLEET_CLONES void mix_lines(const int16_t* __restrict above, const int16_t* __restrict below,
                               int64_t count, Weights down, uint8_t* __restrict output) {
    const auto first = static_cast<int16_t>(down.first), second = static_cast<int16_t>(down.second);
    for (int64_t i = 0; i < count; ++i) {
        output[i] = static_cast<uint8_t>(((above[i] * first >> 16) + (below[i] * second >> 16) + 2) >> 2);
    }
}

#ifdef __SSE2__
__m128i four_bytes(const uint8_t* bytes) {
    int32_t word;
    std::memcpy(&word, bytes, sizeof(word));
    return _mm_cvtsi32_si128(word);
}
#endif

void resize_fixed(const zoofleet_bilinear_params& p, const uint8_t* image, uint8_t* __restrict output) {
    const auto columns = opencv_taps(p.width, p.out_width, p.column_stride);
    const std::vector<Weights> across(columns.begin(), columns.end());
    // Adjacent output rows share input rows, so cache the last two horizontally resized rows.
    struct Line {
        const uint8_t* row;
        std::vector<int16_t> values;
    };
    Line above{nullptr, std::vector<int16_t>(columns.size() * kColors + 1)}, below = above;
    const auto read = [&](Line& line, const uint8_t* row) {
        if (line.row == row) return;
        line.row = row;
        int16_t* __restrict value = line.values.data();
        std::size_t x = 0;
#ifdef __SSE2__
        // The colors of a pixel share one vector. Its fourth lane reads the next input pixel, which must
        // exist, and writes a value that the next output pixel replaces.
        const int64_t last = p.column_stride == kColors ? (p.width - 1) * kColors : INT64_MIN;
        const Weights* weights = across.data();
        for (const Tap& column : columns) {
            if (column.second >= last) break;
            const __m128i pairs =
                _mm_unpacklo_epi8(four_bytes(row + column.first), four_bytes(row + column.second));
            const __m128i factors = _mm_set1_epi32(weights[x].first | weights[x].second << 16);
            const __m128i sums =
                _mm_srai_epi32(_mm_madd_epi16(_mm_unpacklo_epi8(pairs, __m128i{}), factors), 4);
            const __m128i packed = _mm_packs_epi32(sums, sums);
            std::memcpy(value, &packed, 4 * sizeof(int16_t));
            value += kColors, ++x;
        }
#endif
        for (; x < columns.size(); ++x) {
            const uint8_t *left = row + columns[x].first, *right = row + columns[x].second;
            for (int64_t c = 0; c < kColors; ++c) {
                *value++ =
                    static_cast<int16_t>((left[c] * across[x].first + right[c] * across[x].second) >> 4);
            }
        }
    };
    for (const Tap& row : opencv_taps(p.height, p.out_height, p.row_stride)) {
        if (below.row == image + row.first) std::swap(above, below);
        read(above, image + row.first);
        read(below, image + row.second);
        mix_lines(above.values.data(), below.values.data(), p.out_width * kColors, Weights(row), output);
        output += p.out_width * kColors;
    }
}

constexpr int64_t kWindow = 16;
typedef uint8_t Window __attribute__((vector_size(kWindow)));

// One shuffle of a gather: reads the window at byte `source` of a row, and writes its bytes in the given
// `order` from byte `target` of the output on. The next pick overwrites the bytes that this one does not
// need.
struct Pick {
    Window order;
    int64_t source, target;
};

// Plans the gathering of the bytes `columns[i] >> shift` from rows of `length` bytes, at least `kWindow`.
std::vector<Pick> picks_of(const std::vector<int64_t>& columns, int shift, int64_t length) {
    std::vector<Pick> picks;
    int64_t target = 0;
    for (int64_t column : columns) {
        column >>= shift;
        if (picks.empty() || column < picks.back().source || column >= picks.back().source + kWindow ||
            target == picks.back().target + kWindow) {
            picks.push_back({Window{}, std::min(column, length - kWindow), target});
        }
        Pick& pick = picks.back();
        pick.order[target++ - pick.target] = static_cast<uint8_t>(column - pick.source);
    }
    return picks;
}

// Gathers bytes of a row. `output` needs `kWindow` spare bytes at its end. The same bytes of the row `next`
// are prefetched, because a decoder returns frames late, when they have left the cache.
ZOOFLEET_CLONES void gather(const std::vector<Pick>& picks, const uint8_t* row, const uint8_t* next,
                            uint8_t* __restrict output) {
    for (const Pick& pick : picks) {
        __builtin_prefetch(next + pick.source);
        Window window, picked;
        std::memcpy(&window, row + pick.source, kWindow);
#ifdef __clang__
        for (int i = 0; i < kWindow; ++i) picked[i] = window[pick.order[i]];
#else
        picked = __builtin_shuffle(window, pick.order);
#endif
        std::memcpy(output + pick.target, &picked, kWindow);
    }
}

// Converts pixels from `yuv` to `rgb`, both of shape (3, count), with the arithmetic of FFmpeg on x86.
ZOOFLEET_CLONES void to_rgb(const zoofleet_yuv_image& image, int64_t count, const uint8_t* __restrict yuv,
                            int16_t* __restrict rgb) {
    const uint8_t *y = yuv, *u = y + count, *v = u + count;
    const auto high = [](int value, int16_t factor) {
        return static_cast<int16_t>(static_cast<int16_t>(value) * factor >> 16);
    };
    const auto byte = [](int value) { return std::clamp<int16_t>(static_cast<int16_t>(value), 0, 255); };
    const zoofleet_yuv_image k = image;
    for (int64_t i = 0; i < count; ++i) {
        const int16_t luma = high(8 * y[i] - k.y_offset, k.y_factor);
        const int blue = 8 * u[i] - 1024, red = 8 * v[i] - 1024;
        rgb[i] = byte(luma + high(red, k.v_to_red));
        // Without this narrowing, the compiler would add in 32-bit lanes.
        const auto green = static_cast<int16_t>(high(blue, k.u_to_green) + high(red, k.v_to_green));
        rgb[count + i] = byte(luma + green);
        rgb[2 * count + i] = byte(luma + high(blue, k.u_to_blue));
    }
}

// Converts from YUV to RGB only the input pixels that one output row of a bilinear resize reads, and holds
// the results. Each output pixel normally reads a 2x2 square of input pixels. The lower row or the right
// column of these squares is skipped if its interpolation weight is 0 for the whole output row.
class YuvRows {
  public:
    YuvRows(const zoofleet_bilinear_params& p, const zoofleet_yuv_image& image,
            const std::vector<Tap>& columns)
        : has_pairs(
              std::any_of(columns.begin(), columns.end(), [](const Tap& tap) { return tap.fraction != 0; })),
          image_(image) {
        std::vector<int64_t> needed;
        for (const Tap& column : columns) {
            needed.push_back(column.first);
            if (has_pairs) needed.push_back(column.second);
        }
        count_ = static_cast<int64_t>(needed.size());
        luma_ = picks_of(needed, 0, p.width);
        chroma_ = picks_of(needed, 1, p.width / 2);
        samples_.resize(kColors * needed.size() + kWindow);
        values_.resize(2 * kColors * needed.size());
    }

    // Converts the input of output row `index`, and returns its tap.
    const Tap& read(const std::vector<Tap>& rows, std::size_t index) {
        const Tap &row = rows[index], &next = rows[std::min(index + 1, rows.size() - 1)];
        below_ = row.fraction != 0 ? kColors * count_ : 0;
        convert(row.first, next.first, values_.data());
        if (below_) convert(row.second, next.second, values_.data() + below_);
        return row;
    }

    // Returns the input values of channel `color` in the upper or lower row of the squares. Each output pixel
    // has its left value, and then its right one if `has_pairs` is set.
    const int16_t* line(int64_t color, bool lower) const {
        return values_.data() + lower * below_ + color * count_;
    }

    const bool has_pairs;

  private:
    void convert(int64_t row, int64_t next, int16_t* values) {
        for (int64_t c = 0; c < kColors; ++c) {
            const auto start = [&](int64_t y) {
                return image_.planes[c] + (c ? y / 2 : y) * image_.row_strides[c];
            };
            gather(c ? chroma_ : luma_, start(row), start(next), samples_.data() + c * count_);
        }
        to_rgb(image_, count_, samples_.data(), values);
    }

    const zoofleet_yuv_image& image_;
    std::vector<Pick> luma_, chroma_;
    std::vector<uint8_t> samples_;
    std::vector<int16_t> values_;
    int64_t count_, below_ = 0;
};

ZOOFLEET_CLONES void mix_floats(const YuvRows& rows, const zoofleet_bilinear_params& p, const float* across,
                                float down, float* __restrict output) {
    for (int64_t c = 0; c < kColors; ++c, output += p.out_height * p.out_width) {
        const int16_t *above = rows.line(c, false), *below = rows.line(c, true);
        if (!rows.has_pairs) {
            for (int64_t x = 0; x < p.out_width; ++x) output[x] = mix(above[x], below[x], down) / 255;
            continue;
        }
        for (int64_t x = 0; x < p.out_width; ++x) {
            const float left = mix(above[2 * x], below[2 * x], down);
            output[x] = mix(left, mix(above[2 * x + 1], below[2 * x + 1], down), across[x]) / 255;
        }
    }
}

// Horizontal pass of the resize, with the same fixed-point rounding as OpenCV. `weights` has the shape
// (width, 2), for the left and the right pixel. `output` has the shape (3, width).
ZOOFLEET_CLONES void mix_columns(const YuvRows& rows, bool lower, int64_t width, const int16_t* weights,
                                 int16_t* __restrict output) {
    for (int64_t c = 0; c < kColors; ++c, output += width) {
        const int16_t* values = rows.line(c, lower);
        if (!rows.has_pairs) {
            for (int64_t x = 0; x < width; ++x) output[x] = static_cast<int16_t>(values[x] * (2048 >> 4));
            continue;
        }
        int64_t x = 0;
#ifdef __SSE2__
        const auto four_sums = [&](int64_t at) {
            const __m128i pairs = _mm_loadu_si128(reinterpret_cast<const __m128i*>(values + 2 * at));
            const __m128i factors = _mm_loadu_si128(reinterpret_cast<const __m128i*>(weights + 2 * at));
            return _mm_srai_epi32(_mm_madd_epi16(pairs, factors), 4);
        };
        for (; x + 8 <= width; x += 8) {
            const __m128i packed = _mm_packs_epi32(four_sums(x), four_sums(x + 4));
            std::memcpy(output + x, &packed, sizeof(packed));
        }
#endif
        for (; x < width; ++x) {
            const int32_t sum = values[2 * x] * weights[2 * x] + values[2 * x + 1] * weights[2 * x + 1];
            output[x] = static_cast<int16_t>(sum >> 4);
        }
    }
}

// Transposes bytes from (3, width) to (width, 3).
ZOOFLEET_CLONES void interleave(const uint8_t* __restrict planar, int64_t width, uint8_t* __restrict output) {
    for (int64_t x = 0; x < width; ++x) {
        for (int64_t c = 0; c < kColors; ++c) output[kColors * x + c] = planar[c * width + x];
    }
}

void resize_yuv_floats(const zoofleet_bilinear_params& p, const zoofleet_yuv_image* image, float* output) {
    const auto columns = torch_taps(p.width, p.out_width, 1);
    std::vector<float> across;
    for (const Tap& column : columns) across.push_back(column.fraction);
    YuvRows rows(p, *image, columns);
    const auto down = torch_taps(p.height, p.out_height, 1);
    for (std::size_t y = 0; y < down.size(); ++y) {
        const Tap& row = rows.read(down, y);
        mix_floats(rows, p, across.data(), row.fraction, output);
        output += p.out_width;
    }
}

void resize_yuv_fixed(const zoofleet_bilinear_params& p, const zoofleet_yuv_image* image, uint8_t* output) {
    const auto columns = opencv_taps(p.width, p.out_width, 1);
    std::vector<int16_t> across, above(kColors * columns.size()), below = above;
    for (const Tap& column : columns) {
        across.push_back(static_cast<int16_t>(Weights(column).first));
        across.push_back(static_cast<int16_t>(Weights(column).second));
    }
    std::vector<uint8_t> planar(above.size());
    YuvRows rows(p, *image, columns);
    const auto down = opencv_taps(p.height, p.out_height, 1);
    for (std::size_t y = 0; y < down.size(); ++y) {
        const Tap& row = rows.read(down, y);
        mix_columns(rows, false, p.out_width, across.data(), above.data());
        if (row.fraction != 0) mix_columns(rows, true, p.out_width, across.data(), below.data());
        mix_lines(above.data(), below.data(), kColors * p.out_width, Weights(row), planar.data());
        interleave(planar.data(), p.out_width, output);
        output += kColors * p.out_width;
    }
}

template <typename T, typename Image, typename Resize>
int32_t checked(const Resize& resize, const zoofleet_bilinear_params& p, const Image* image, T* output) {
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

int32_t zoofleet_bilinear_yuv(const zoofleet_bilinear_params* params, const zoofleet_yuv_image* image,
                              float* floats, uint8_t* bytes) {
    if (params->height % 2 || params->width % 2 || params->width < 2 * zoofleet::kWindow) {
        return ZOOFLEET_INVALID_ARGUMENT;
    }
    return floats ? zoofleet::checked(zoofleet::resize_yuv_floats, *params, image, floats)
                  : zoofleet::checked(zoofleet::resize_yuv_fixed, *params, image, bytes);
}
