// The two passes of resize.cpp in AVX2, with the same results.
//
// A weight has up to 24 bits. Split into two 16-bit parts, the weights of two taps take two multiply-adds.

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

constexpr int64_t kRows = 8;    // that are narrowed at once
constexpr int64_t kSlack = 32;  // bytes after a row that may be read and overwritten
constexpr int32_t kLowBits = 11;

// The parts of the weights of two neighbouring taps, with the first tap in the lower 16 bits.
struct Pair {
    uint32_t low, high;
};

// Returns (count, (taps + 1) / 2) from weights (count, taps). An odd tap is paired with zero.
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

// Four vectors of weighted sums.
struct Sums {
    __m256i low[4], high[4];

    ZOOFLEET_AVX2 Sums() {
        for (int i = 0; i < 4; ++i) low[i] = _mm256_set1_epi32(kHalf), high[i] = _mm256_setzero_si256();
    }

    // `values` has the 16-bit values of both taps next to each other.
    ZOOFLEET_AVX2 void add(int i, __m256i values, const Pair& pair) {
        low[i] = _mm256_add_epi32(low[i], _mm256_madd_epi16(values, _mm256_set1_epi32(pair.low)));
        high[i] = _mm256_add_epi32(high[i], _mm256_madd_epi16(values, _mm256_set1_epi32(pair.high)));
    }

    // `to_byte` of all sums. Each half of the result has four bytes from that half of each vector.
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

// narrow (kRows, out_line) from rows (kRows, line). Both lines include kSlack.
ZOOFLEET_AVX2 inline void narrow_rows(const zoofleet_resize_params& p, const uint8_t* rows, int64_t line,
                                      const int32_t* firsts, const Pair* weights, uint8_t* narrow,
                                      int64_t out_line) {
    // From two pixels to the 16-bit values r0 r1 g0 g1 b0 b1 0 0.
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
        uint32_t pixels[kRows];  // the next pixel overwrites the fourth byte
        _mm256_storeu_si256(reinterpret_cast<__m256i*>(pixels), sums.bytes());
        for (int64_t r = 0; r < kRows; ++r) std::memcpy(narrow + r * out_line + x * kChannels, &pixels[r], 4);
    }
}

// One output row from the rows that start at `narrow`, of which one more than the taps must be readable.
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

// Calls store(y, bytes) with each of the output rows [begin, end). read(y, bytes) copies a row of the image.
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
