// Encoder for COCO's compressed run-length encoding (RLE), the output format of the mask kernels.

#ifndef ZOOFLEET_RLE_H_
#define ZOOFLEET_RLE_H_

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <utility>
#include <vector>

#include "zoofleet_ops.h"

namespace zoofleet {

// Builds the COCO run-length encoding of one binary mask. Call `toggle` with the index of each pixel that
// differs from the previous one, in increasing order, and then `finish` with the total number of pixels.
// Pixels are numbered in column-major order, and the value before the first pixel counts as 0.
class RunEncoder {
  public:
    void toggle(int64_t position) {
        put(position - last_);
        last_ = position;
    }
    std::vector<uint8_t> finish(int64_t pixels) {
        put(pixels - last_);
        return std::move(counts_);
    }
    // Returns whether the current run is foreground (ones). Runs alternate between zeros and ones, starting
    // with zeros.
    bool inside() const { return runs_ % 2 == 1; }
    // The number of foreground pixels. Valid after `finish`.
    int64_t area() const { return area_; }

  private:
    // Appends one run length in the text format of pycocotools. From the fourth run on, the stored number is
    // `length[i] - length[i - 2]`, which may be negative. It is written in two's complement, five bits per
    // character, least significant bits first. Each character is ASCII 48 plus the five bits, plus 32 if more
    // characters follow.
    void put(int64_t run) {
        int64_t number = runs_ > 2 ? run - before_[runs_ % 2] : run;
        before_[runs_ % 2] = run;
        if (inside()) area_ += run;
        ++runs_;
        bool more = true;
        while (more) {
            const int64_t group = number & 31;
            number >>= 5;
            more = number != (group & 16 ? -1 : 0);
            counts_.push_back(static_cast<uint8_t>(48 + group + (more ? 32 : 0)));
        }
    }

    std::vector<uint8_t> counts_;
    int64_t before_[2] = {0, 0};
    int64_t last_ = 0, runs_ = 0, area_ = 0;
};

// Calls changed(i) for each i in [0, count) with values[i] != values[i - 1]. values[-1] must be readable.
template <typename Changed>
inline void visit_changes(const uint8_t* values, int64_t count, const Changed& changed) {
    int64_t i = 0;
    for (; i + 8 <= count; i += 8) {
        uint64_t here, before;
        std::memcpy(&here, values + i, 8);
        std::memcpy(&before, values + i - 1, 8);
        if (here == before) continue;
        for (int64_t k = i; k < i + 8; ++k) {
            if (values[k] != values[k - 1]) changed(k);
        }
    }
    for (; i < count; ++i) {
        if (values[i] != values[i - 1]) changed(i);
    }
}

// Appends column `x` of a binary mask with `height` rows to the run-length `encoder`. `bits` holds the values
// (0 or 1) of the rows [begin, end), and all other rows of the column are 0. The byte before the array,
// `bits[-1]`, must be writable, because it is used as scratch space.
inline void put_column(RunEncoder& encoder, uint8_t* bits, int64_t x, int64_t begin, int64_t end,
                       int64_t height) {
    const int64_t top = x * height;
    if (encoder.inside() && begin > 0) encoder.toggle(top);
    bits[-1] = encoder.inside();
    visit_changes(bits, end - begin, [&](int64_t y) { encoder.toggle(top + begin + y); });
    if (encoder.inside() && end < height) encoder.toggle(top + end);
}

// Concatenates the byte strings in `encoded` into the buffer `counts`, so that string i occupies the bytes
// [offsets[i], offsets[i + 1]). If they need more than `capacity` bytes, writes only `offsets`, whose last
// entry tells the caller the required size.
inline int32_t store(const std::vector<std::vector<uint8_t>>& encoded, uint8_t* counts, int64_t capacity,
                     int64_t* offsets) {
    offsets[0] = 0;
    for (std::size_t i = 0; i < encoded.size(); ++i) {
        offsets[i + 1] = offsets[i] + static_cast<int64_t>(encoded[i].size());
    }
    if (offsets[encoded.size()] > capacity) return ZOOFLEET_OK;
    for (std::size_t i = 0; i < encoded.size(); ++i) {
        std::copy(encoded[i].begin(), encoded[i].end(), counts + offsets[i]);
    }
    return ZOOFLEET_OK;
}

}  // namespace zoofleet

#endif  // ZOOFLEET_RLE_H_
