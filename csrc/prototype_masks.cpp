// Computes YOLO instance masks at the image's resolution, and run-length encodes them. YOLO predicts a few
// low-resolution basis masks ("prototypes") per image, and each instance mask is a weighted sum of them.
//
// The sum is computed only for the prototype pixels ("cells" in this file) under the instance's box. It is
// then upsampled vertically, and finally horizontally, one image column at a time.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <vector>

#include "parallel.h"
#include "rle.h"
#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

// Rows and columns are padded to a multiple of this many values, so that vectorized loops have no remainder.
constexpr int64_t kBlock = 32;
constexpr int64_t kGroup = 32;  // maximum number of masks computed per pass over an image's prototypes
constexpr int kPixelsPerCell = 4;

int64_t padded(int64_t count) { return (count + kBlock - 1) / kBlock * kBlock; }

struct Tap {
    int64_t low, high;
    // Weight of the value at index `high` in a linear interpolation. The value at `low` gets `1 - weight`.
    float weight;
};

Tap tap_at(int64_t pixel, float origin, float step, int64_t samples) {
    const float center = origin + (static_cast<float>(pixel) + 0.5f) * step - 0.5f;
    const float position = std::clamp(center, 0.0f, static_cast<float>(samples - 1));
    const auto low = static_cast<int64_t>(position);
    return {low, std::min(low + 1, samples - 1), position - static_cast<float>(low)};
}

// Describes how to interpolate one image pixel from a low-resolution mask, along one axis. The mask is
// resized twice: first to an intermediate resolution, and then to the image.
//
// The image pixel is `(1 - weight) * a + weight * b`, where a and b are adjacent intermediate pixels. `low`
// gives the two mask pixels and the weight from which a is interpolated, and `high` does the same for b.
struct Taps {
    Tap low, high;
    float weight;
};

// Maps one axis of a detection box from the image to the low-resolution mask. The box covers the image pixels
// [begin, end). Interpolating those pixels reads the mask pixels [first, stop).
struct Axis {
    Axis(float from, float to, int64_t length, double edge, double far_edge, int factor, int64_t cell_count)
        : cells(cell_count),
          samples(std::max<int64_t>(std::llrint((far_edge - edge) * factor), 1)),
          origin(static_cast<float>(edge)),
          cell_step(1.0f / static_cast<float>(factor)),
          sample_step(static_cast<float>(static_cast<double>(samples) / static_cast<double>(length))),
          begin(pixel_at(from, length)),
          end(pixel_at(to, length)),
          first(taps(begin).low.low),
          stop(begin < end ? taps(end - 1).high.high + 1 : first) {}

    static int64_t pixel_at(double position, int64_t length) {
        return static_cast<int64_t>(std::clamp(std::ceil(position), 0.0, static_cast<double>(length)));
    }

    Taps taps(int64_t pixel) const {
        const Tap tap = tap_at(pixel, 0.0f, sample_step, samples);
        return {tap_at(tap.low, origin, cell_step, cells), tap_at(tap.high, origin, cell_step, cells),
                tap.weight};
    }

    int64_t cells, samples;
    float origin, cell_step, sample_step;
    int64_t begin, end, first, stop;
};

struct Window {
    Axis across, down;
    // Start of this box's low-resolution mask logits in the buffer that all boxes share (`Masker::logits_`).
    // They are stored row by row, `stride()` floats apart.
    int64_t offset;
    int64_t stride() const { return padded(across.stop - across.first); }
};

// Returns the factor by which a low-resolution mask is upsampled before its letterbox padding is cropped off.
// `edges` holds the four crop coordinates, in mask pixels, and they may be fractional. Returns 1 or 2 if
// multiplying by that factor makes all four whole numbers. Otherwise returns `kPixelsPerCell` (4), which
// upsamples the mask to the resolution of the model's input.
int factor_of(const double* edges) {
    for (const int factor : {1, 2}) {
        const auto is_whole = [&](double edge) { return edge * factor == std::floor(edge * factor); };
        if (std::all_of(edges, edges + 4, is_whole)) return factor;
    }
    return kPixelsPerCell;
}

ZOOFLEET_CLONES void weigh(const float* __restrict lines, int64_t stride, const float* __restrict weights,
                           int64_t channels, int64_t count, float* __restrict out) {
    typedef float Lanes __attribute__((vector_size(32)));
    for (int64_t x = 0; x < count; x += kBlock) {
        Lanes sums[kBlock / 8] = {};
        for (int64_t c = 0; c < channels; ++c) {
            for (int i = 0; i < kBlock / 8; ++i) {
                Lanes values;
                std::memcpy(&values, lines + c * stride + x + 8 * i, sizeof values);
                sums[i] += weights[c] * values;
            }
        }
        std::memcpy(out + x, sums, sizeof sums);
    }
}

ZOOFLEET_INLINE float lerp(float low, float high, float weight) { return low + weight * (high - low); }

// Computes one upsampled row of `count` mask logits from four low-resolution rows. Blends the two rows that
// `t.low` selects, blends the two that `t.high` selects, and then blends both results with `t.weight`. Row i
// starts at `lines + (i - first) * count`. Given transposed data, this upsamples columns in the same way.
ZOOFLEET_CLONES void blend(const float* lines, int64_t first, int64_t count, Taps t, float* __restrict out) {
    const float *a = lines + (t.low.low - first) * count, *b = lines + (t.low.high - first) * count;
    const float *c = lines + (t.high.low - first) * count, *d = lines + (t.high.high - first) * count;
    for (int64_t i = 0; i < count; ++i) {
        out[i] = lerp(lerp(a[i], b[i], t.low.weight), lerp(c[i], d[i], t.high.weight), t.weight);
    }
}

ZOOFLEET_CLONES void positive(const float* __restrict values, int64_t count, uint8_t* __restrict out) {
    for (int64_t i = 0; i < count; ++i) out[i] = values[i] > 0.0f;
}

template <typename T>
T* at_least(std::vector<T>& buffer, int64_t count) {
    if (buffer.size() < static_cast<std::size_t>(count)) buffer.resize(static_cast<std::size_t>(count));
    return buffer.data();
}

class Masker {
  public:
    explicit Masker(const zoofleet_prototype_params& params) : p_(params) {}

    // Computes the low-resolution mask logits inside each of `count` boxes of one image. A box's logits are
    // the sum of the image's `prototypes` (basis masks), weighted by the box's `coefficients`. Stores them in
    // `logits_`, for `encode` to read.
    void sum(const float* prototypes, const int64_t* size, const double* edges, const float* coefficients,
             const float* boxes, int64_t count) {
        const int factor = factor_of(edges);
        int64_t total = 0;
        windows_.clear();
        for (const float* box = boxes; box < boxes + 4 * count; box += 4) {
            const Axis down(box[1], box[3], size[0], edges[1], edges[3], factor, p_.height);
            windows_.push_back(
                {{box[0], box[2], size[1], edges[0], edges[2], factor, p_.width}, down, total});
            total += windows_.back().stride() * (down.stop - down.first);
        }
        const int64_t stride = p_.width + kBlock;
        float *logits = at_least(logits_, total), *lines = at_least(lines_, (p_.channels + 1) * stride);
        for (int64_t y = 0; y < p_.height; ++y) {
            // When the first box needs row `y`, copy that row of every prototype channel into the compact
            // buffer `lines`. Reading `prototypes` directly would be slower: its channels are a whole plane
            // apart, so they tend to map to the same CPU cache sets and evict each other.
            bool is_gathered = false;
            for (int64_t i = 0; i < count; ++i) {
                const Window& w = windows_[i];
                if (y < w.down.first || y >= w.down.stop) continue;
                for (int64_t c = 0; c < p_.channels && !is_gathered; ++c) {
                    std::copy_n(prototypes + (c * p_.height + y) * p_.width, p_.width, lines + c * stride);
                }
                is_gathered = true;
                weigh(lines + w.across.first, stride, coefficients + i * p_.channels, p_.channels, w.stride(),
                      logits + w.offset + (y - w.down.first) * w.stride());
            }
        }
    }

    // Upsamples one box's mask logits to the image, thresholds them at 0, and passes the result to the
    // run-length `encoder`. The logits must have been computed by the latest call of `sum`, and `index`
    // selects one of that call's boxes. `size` is the image's (height, width).
    void encode(int64_t index, const int64_t* size, RunEncoder& encoder) {
        const Window& w = windows_[index];
        const int64_t rows = w.down.end - w.down.begin, cells = w.across.stop - w.across.first;
        if (rows <= 0 || cells <= 0) return;
        const int64_t stride = padded(rows), width = w.stride();
        float* columns = at_least(lines_, cells * stride);
        float* block = at_least(block_, std::max(kBlock * width, stride));
        for (int64_t top = 0; top < rows; top += kBlock) {
            for (int64_t y = top; y < std::min(top + kBlock, rows); ++y) {
                blend(logits_.data() + w.offset, w.down.first, width, w.down.taps(w.down.begin + y),
                      block + (y - top) * width);
            }
            for (int64_t x = 0; x < cells; ++x) {
                for (int64_t y = 0; y < kBlock; ++y) columns[x * stride + top + y] = block[y * width + x];
            }
        }
        uint8_t* bits = at_least(bits_, stride + 1) + 1;
        for (int64_t x = w.across.begin; x < w.across.end; ++x) {
            blend(columns, w.across.first, stride, w.across.taps(x), block);
            positive(block, stride, bits);
            put_column(encoder, bits, x, w.down.begin, w.down.end, size[0]);
        }
        if (encoder.inside() && w.across.end < size[1]) encoder.toggle(w.across.end * size[0]);
    }

  private:
    const zoofleet_prototype_params& p_;
    std::vector<Window> windows_;
    std::vector<float> logits_, lines_, block_;
    std::vector<uint8_t> bits_;
};

template <typename T>
bool all_within(const T* values, int64_t count, double low, double high) {
    return std::all_of(values, values + count, [&](double value) { return value >= low && value <= high; });
}

}  // namespace
}  // namespace zoofleet

int32_t zoofleet_prototype_masks_to_rle(const zoofleet_prototype_params* params, const float* prototypes,
                                        const int64_t* sizes, const double* edges, const int64_t* images,
                                        const float* coefficients, const float* boxes, int64_t* areas,
                                        int32_t threads, uint8_t* counts, int64_t capacity,
                                        int64_t* offsets) {
    using zoofleet::all_within;
    const zoofleet_prototype_params& p = *params;
    // Upper limit on prototype sizes and crop coordinates, so that every pixel index is exact in float32.
    constexpr int64_t most = 1 << 20;
    if (std::min({p.masks, p.images, p.channels, capacity}) < 0 || std::min(p.height, p.width) < 1 ||
        std::max(p.height, p.width) > most || !all_within(sizes, 2 * p.images, 1, INT32_MAX) ||
        !all_within(edges, 4 * p.images, -most, most) || !all_within(images, p.masks, 0, p.images - 1) ||
        !all_within(boxes, 4 * p.masks, -INFINITY, INFINITY)) {
        return ZOOFLEET_INVALID_ARGUMENT;
    }
    return zoofleet::guarded([&]() -> int32_t {
        std::vector<std::vector<uint8_t>> encoded(static_cast<std::size_t>(p.masks));
        zoofleet::parallel_for(threads, p.masks, [&](int64_t begin, int64_t end) {
            zoofleet::Masker masker(p);
            for (int64_t stop = begin; begin < end; begin = stop) {
                const int64_t image = images[begin], *size = sizes + 2 * image;
                while (stop < std::min(end, begin + zoofleet::kGroup) && images[stop] == image) ++stop;
                masker.sum(prototypes + image * p.channels * p.height * p.width, size, edges + 4 * image,
                           coefficients + begin * p.channels, boxes + 4 * begin, stop - begin);
                for (int64_t i = begin; i < stop; ++i) {
                    zoofleet::RunEncoder encoder;
                    masker.encode(i - begin, size, encoder);
                    encoded[i] = encoder.finish(size[0] * size[1]);
                    areas[i] = encoder.area();
                }
            }
        });
        return zoofleet::store(encoded, counts, capacity, offsets);
    });
}
