// AVX2 versions of the horizontal and vertical resize passes in resize.cpp, with identical results.
//
// They use `_mm256_madd_epi16`, which computes a * b + c * d on 16-bit integers, and so weights two input
// pixels at once. The fixed-point filter weights have up to 24 bits, so each one is split as
// `high * 2^11 + low`, and the two parts are multiplied separately.

#ifndef ZOOFLEET_RESIZE_AVX2_H_
#define ZOOFLEET_RESIZE_AVX2_H_

#include <immintrin.h>

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <vector>

#include "resize.h"

#define ZOOFLEET_AVX2 __attribute__((target("avx2")))

namespace zoofleet::avx2 {

// Number of image rows that the horizontal resize pass processes at once.
constexpr int64_t kRows = 8;
// Extra bytes allocated after each image row, so that SIMD loads and stores can safely run past its end.
constexpr int64_t kSlack = 32;
constexpr int32_t kLowBits = 11;

// The filter weights of two adjacent input pixels, packed for 16-bit SIMD multiplication. Each weight w is
// split into `w & 0x7FF`, stored in `low`, and `w >> 11`, stored in `high`. In both fields, bits 0 to 15
// belong to the first pixel, and bits 16 to 31 to the second.
struct Pair {
    uint32_t low, high;
};

// Converts resize filter weights to the format of the AVX2 kernels, in which one `Pair` holds two consecutive
// weights. `weights` has `taps` weights for each of `count` output pixels, and the result has (taps + 1) / 2
// pairs for each. If `taps` is odd, the last weight is paired with zero.
inline std::vector<Pair> pairs_of(const int32_t* weights, int64_t count, int64_t taps) {
    const int64_t pairs = (taps + 1) / 2;
    std::vector<Pair> made(static_cast<std::size_t>(count * pairs));
    for (int64_t i = 0; i < count; ++i) {
        for (int64_t k = 0; k < taps; ++k) {
            Pair& pair = made[static_cast<std::size_t>(i * pairs + k / 2)];
            const int32_t weight = weights[i * taps + k];
            pair.low |= static_cast<uint32_t>(weight & ((1 << kLowBits) - 1)) << (k % 2 * 16);
            pair.high |= static_cast<uint32_t>((weight >> kLowBits) & 0xFFFF) << (k % 2 * 16);
        }
    }
    return made;
}

// Accumulates 32 weighted sums of pixel values, as four vectors of eight int32. Each filter weight is too
// large for a 16-bit multiplication, so it is split into low and high bits, whose products are summed
// separately. The complete sum is `low + (high << kLowBits)`.
struct Sums {
    __m256i low[4], high[4];

    ZOOFLEET_AVX2 Sums() {
        for (int i = 0; i < 4; ++i) low[i] = _mm256_set1_epi32(kHalf), high[i] = _mm256_setzero_si256();
    }

    // Adds `a * weight_a + b * weight_b` to each of the eight sums in accumulator `i`. `values` holds eight
    // (a, b) pairs of 16-bit pixel values, and `pair` holds the two weights.
    ZOOFLEET_AVX2 void add(int i, __m256i values, const Pair& pair) {
        low[i] = _mm256_add_epi32(low[i], _mm256_madd_epi16(values, _mm256_set1_epi32(pair.low)));
        high[i] = _mm256_add_epi32(high[i], _mm256_madd_epi16(values, _mm256_set1_epi32(pair.high)));
    }

    // Converts the 32 fixed-point sums to bytes: combines their low and high parts, drops the fractional
    // bits, and clamps to [0, 255]. AVX2 packs each 128-bit half separately, so bytes 0 to 15 of the result
    // are elements 0 to 3 of `whole[0]`, ..., `whole[3]`, and bytes 16 to 31 are elements 4 to 7 of the same
    // four vectors.
    ZOOFLEET_AVX2 __m256i bytes() const {
        __m256i whole[4];
        for (int i = 0; i < 4; ++i) {
            whole[i] =
                _mm256_srai_epi32(_mm256_add_epi32(low[i], _mm256_slli_epi32(high[i], kLowBits)), kBits);
        }
        return _mm256_packus_epi16(_mm256_packs_epi32(whole[0], whole[1]),
                                   _mm256_packs_epi32(whole[2], whole[3]));
    }
};

// Horizontal pass of the resize: resizes `kRows` image rows to the output width. Reads them from `rows`,
// where they are `line` bytes apart, and writes them to `narrow`, `out_line` bytes apart. Every row must be
// followed by padding, because the SIMD loads and stores run past its end.
ZOOFLEET_AVX2 inline void narrow_rows(const zoofleet_resize_params& p, const uint8_t* rows, int64_t line,
                                      const int32_t* firsts, const Pair* weights, uint8_t* narrow,
                                      int64_t out_line) {
    // Shuffle mask that expands two RGB pixels to the 16-bit values r0 r1 g0 g1 b0 b1 0 0.
    const __m256i spread =
        _mm256_broadcastsi128_si256(_mm_setr_epi8(0, -1, 3, -1, 1, -1, 4, -1, 2, -1, 5, -1, -1, -1, -1, -1));
    const int64_t pairs = (p.column_taps + 1) / 2, out_width = p.out_width;
    for (int64_t x = 0; x < out_width; ++x) {
        Sums sums;
        for (int64_t k = 0; k < pairs; ++k) {
            const uint8_t* pixels = rows + (firsts[x] + 2 * k) * kChannels;
            for (int i = 0; i < 4; ++i) {
                const __m256i both =
                    _mm256_loadu2_m128i(reinterpret_cast<const __m128i*>(pixels + (i + 4) * line),
                                        reinterpret_cast<const __m128i*>(pixels + i * line));
                sums.add(i, _mm256_shuffle_epi8(both, spread), weights[x * pairs + k]);
            }
        }
        // `pixels[r]` receives the output pixel of row r, as three RGB bytes and one unused byte. Copying all
        // four bytes is faster than copying three, and the next column's pixel overwrites the unused one.
        uint32_t pixels[kRows];
        _mm256_storeu_si256(reinterpret_cast<__m256i*>(pixels), sums.bytes());
        for (int64_t r = 0; r < kRows; ++r) std::memcpy(narrow + r * out_line + x * kChannels, &pixels[r], 4);
    }
}

// Vertical pass of the resize: computes one output row, `bytes`, as a weighted sum of `p.row_taps`
// consecutive rows. These have already been resized horizontally. They start at `narrow`, and are `out_line`
// bytes apart. Rows are read in pairs, so one extra row after the last must be readable.
ZOOFLEET_AVX2 inline void weigh_rows(const zoofleet_resize_params& p, const uint8_t* narrow, int64_t out_line,
                                     const Pair* weights, uint8_t* bytes) {
    const __m256i zero = _mm256_setzero_si256();
    const int64_t pairs = (p.row_taps + 1) / 2, size = p.out_width * kChannels;
    for (int64_t i = 0; i < size; i += 32) {
        Sums sums;
        for (int64_t k = 0; k < pairs; ++k) {
            const uint8_t* row = narrow + 2 * k * out_line + i;
            const __m256i a = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(row));
            const __m256i b = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(row + out_line));
            const __m256i first = _mm256_unpacklo_epi8(a, b), second = _mm256_unpackhi_epi8(a, b);
            sums.add(0, _mm256_unpacklo_epi8(first, zero), weights[k]);
            sums.add(1, _mm256_unpackhi_epi8(first, zero), weights[k]);
            sums.add(2, _mm256_unpacklo_epi8(second, zero), weights[k]);
            sums.add(3, _mm256_unpackhi_epi8(second, zero), weights[k]);
        }
        _mm256_storeu_si256(reinterpret_cast<__m256i*>(bytes + i), sums.bytes());
    }
}

// Computes the rows [begin, end) of the resized image from the input rows [first, last). Calls
// `read(y, bytes)` to copy an input row into `bytes`, and `store(y, bytes)` with each output row.
template <typename Read, typename Store>
void resize(const zoofleet_resize_params& p, const zoofleet_resize_taps& taps, int64_t first, int64_t last,
            int64_t begin, int64_t end, const Read& read, const Store& store) {
    const int64_t line = p.width * kChannels + kSlack, out_line = p.out_width * kChannels + kSlack;
    const std::vector<Pair> across = pairs_of(taps.column_weights, p.out_width, p.column_taps);
    const std::vector<Pair> down = pairs_of(taps.row_weights + begin * p.row_taps, end - begin, p.row_taps);
    std::vector<uint8_t> rows(static_cast<std::size_t>(kRows * line));
    std::vector<uint8_t> narrow(static_cast<std::size_t>((last - first + kRows) * out_line));
    std::vector<uint8_t> bytes(static_cast<std::size_t>(out_line));
    for (int64_t y = first; y < last; y += kRows) {
        for (int64_t r = 0; r < std::min(kRows, last - y); ++r) read(y + r, rows.data() + r * line);
        narrow_rows(p, rows.data(), line, taps.column_firsts, across.data(),
                    narrow.data() + (y - first) * out_line, out_line);
    }
    for (int64_t y = begin; y < end; ++y) {
        weigh_rows(p, narrow.data() + (taps.row_firsts[y] - first) * out_line, out_line,
                   down.data() + (y - begin) * ((p.row_taps + 1) / 2), bytes.data());
        store(y, bytes.data());
    }
}

}  // namespace zoofleet::avx2

#endif  // ZOOFLEET_RESIZE_AVX2_H_
