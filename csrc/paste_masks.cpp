// CPU kernel that resizes low-resolution instance masks to their boxes in the image ("pasting", as in Mask
// R-CNN), thresholds them and run-length encodes them.
//
// COCO's run-length encoding is column-major, so the output is produced one image column at a time. The mask
// is first resized vertically. Each image column is then interpolated between two columns of that result,
// thresholded and encoded. Only pixels inside the box are computed, and the full-size mask is never stored.

#include "paste_masks.h"

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <vector>

#include "parallel.h"
#include "rle.h"
#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

ZOOFLEET_CLONES void above(const float* __restrict low, const float* __restrict high, float low_weight,
                           float high_weight, float threshold, int64_t count, uint8_t* __restrict out) {
    for (int64_t i = 0; i < count; ++i) out[i] = mix(low_weight, low[i], high_weight, high[i]) > threshold;
}

class Paster {
  public:
    explicit Paster(const zoofleet_paste_params& params) : p_(params) {}

    std::vector<uint8_t> operator()(const float* mask, const int64_t* extent) {
        encoder_ = RunEncoder();
        const Stretch across = make_stretch(extent[0], extent[2], p_.width, p_.side);
        const Stretch down = make_stretch(extent[1], extent[3], p_.height, p_.side);
        if (down.begin < down.end) {
            stretch_down(mask, down);
            for (int64_t x = across.begin; x < across.end; ++x) column(x, locate(across, x), down);
            if (encoder_.inside() && across.end < p_.width) encoder_.toggle(across.end * p_.height);
        }
        return encoder_.finish(p_.height * p_.width);
    }

    int64_t last_area() const { return encoder_.area(); }

  private:
    // Resizes the square mask, whose side is `p_.side`, vertically to the image rows [down.begin, down.end).
    // Stores the result column by column in `lines_`. Mask column x becomes column x + 1, because one column
    // of zeros is added on the left and two on the right as padding for the horizontal interpolation.
    void stretch_down(const float* mask, const Stretch& down) {
        const int64_t rows = down.end - down.begin, side = p_.side;
        lines_.assign(static_cast<std::size_t>((side + 3) * rows), 0.0f);
        bits_.assign(static_cast<std::size_t>(rows + 1), 0);
        zeros_.assign(static_cast<std::size_t>(side), 0.0f);
        const auto row_of = [&](int64_t sample) {
            return sample >= 1 && sample <= side ? mask + (sample - 1) * side : zeros_.data();
        };
        for (int64_t y = 0; y < rows; ++y) {
            const Between between = locate(down, down.begin + y);
            const float *low = row_of(between.low), *high = row_of(between.low + 1);
            for (int64_t x = 0; x < side; ++x) {
                lines_[(x + 1) * rows + y] = mix(between.low_weight, low[x], between.high_weight, high[x]);
            }
        }
    }

    void column(int64_t x, const Between& between, const Stretch& down) {
        const int64_t rows = down.end - down.begin;
        uint8_t* bits = bits_.data() + 1;
        const float* low = lines_.data() + between.low * rows;
        above(low, low + rows, between.low_weight, between.high_weight, static_cast<float>(p_.threshold),
              rows, bits);
        put_column(encoder_, bits, x, down.begin, down.end, p_.height);
    }

    const zoofleet_paste_params& p_;
    RunEncoder encoder_;
    std::vector<float> lines_, zeros_;
    std::vector<uint8_t> bits_;
};

// Writes to `extent` the image pixels that a `side` x `side` mask is resized to: first column, first row,
// last column and last row. This is `box` enlarged by (side + 2) / side, because the mask gets a one-pixel
// border of zeros before it is resized. Must match `pasted_extents` in models/ops/_masks.py.
void extent_of(const float* box, int64_t side, int64_t* extent) {
    const auto whole = [](float x) { return std::fabs(x) < 0x1p63f ? static_cast<int64_t>(x) : INT64_MIN; };
    const auto growth = static_cast<float>(0.5 * static_cast<double>(side + 2) / static_cast<double>(side));
    for (int axis = 0; axis < 2; ++axis) {
        const float center = (box[axis] + box[axis + 2]) * 0.5f, half = (box[axis + 2] - box[axis]) * growth;
        extent[axis] = whole(center - half);
        extent[axis + 2] = whole(center + half);
    }
}

}  // namespace
}  // namespace zoofleet

int32_t zoofleet_paste_masks_to_rle(const zoofleet_paste_params* params, const float* masks,
                                    const int64_t* extents, int32_t threads, uint8_t* counts,
                                    int64_t capacity, int64_t* offsets) {
    if (!zoofleet::valid(*params) || capacity < 0) return ZOOFLEET_INVALID_ARGUMENT;
    return zoofleet::guarded([&]() -> int32_t {
        std::vector<std::vector<uint8_t>> encoded(static_cast<std::size_t>(params->masks));
        zoofleet::parallel_for(threads, params->masks, [&](int64_t begin, int64_t end) {
            zoofleet::Paster paste(*params);
            for (int64_t i = begin; i < end; ++i) {
                encoded[i] = paste(masks + i * params->side * params->side, extents + 4 * i);
            }
        });
        return zoofleet::store(encoded, counts, capacity, offsets);
    });
}

int32_t zoofleet_paste_batch_to_rle(int64_t count, int64_t side, const float* masks, const float* boxes,
                                    const int64_t* sizes, int64_t* areas, int32_t threads, uint8_t* counts,
                                    int64_t capacity, int64_t* offsets) {
    const auto params_of = [&](int64_t i) {
        return zoofleet_paste_params{1, side, sizes[2 * i], sizes[2 * i + 1], 0.5};
    };
    if (count < 0 || capacity < 0) return ZOOFLEET_INVALID_ARGUMENT;
    for (int64_t i = 0; i < count; ++i) {
        if (!zoofleet::valid(params_of(i))) return ZOOFLEET_INVALID_ARGUMENT;
    }
    return zoofleet::guarded([&]() -> int32_t {
        std::vector<std::vector<uint8_t>> encoded(static_cast<std::size_t>(count));
        zoofleet::parallel_for(threads, count, [&](int64_t begin, int64_t end) {
            zoofleet_paste_params params{};
            // `paste` keeps a reference to `params`, so it sees the assignments in the loop below.
            zoofleet::Paster paste(params);
            for (int64_t i = begin; i < end; ++i) {
                params = params_of(i);
                const float* mask = masks + i * side * side;
                // `extent` is the pixel rectangle that the mask is pasted into. If the mask contains NaN or
                // infinity, leave the rectangle outside the image, so that the encoded mask is empty.
                int64_t extent[4] = {-1, -1, -1, -1};
                if (std::all_of(mask, mask + side * side, [](float x) { return std::isfinite(x); })) {
                    zoofleet::extent_of(boxes + 4 * i, side, extent);
                }
                encoded[i] = paste(mask, extent);
                areas[i] = paste.last_area();
            }
        });
        return zoofleet::store(encoded, counts, capacity, offsets);
    });
}
