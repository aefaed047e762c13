// Compresses label maps (images with one class index per pixel) to zlib streams for PNG files, and counts the
// pixels of each label. The formats are specified in RFC 1950 (zlib) and RFC 1951 (DEFLATE).
//
// DEFLATE replaces repeated bytes with references to earlier ones. A pixel's label nearly always equals the
// label to its left or above it, so this encoder looks for repeats only at those two distances, and needs no
// hash table. Each map becomes one DEFLATE block with a dynamic Huffman code.

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstring>
#include <functional>
#include <queue>
#include <utility>
#include <vector>

#include "parallel.h"
#include "rle.h"
#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

constexpr int kSymbols = 286, kEnd = 256, kMaxBits = 15;
constexpr int64_t kMinMatch = 3, kMaxMatch = 258, kMaxDistance = 32768;
// The encoder can express a run of pixels as a copy of the row above, or as a repeat of the pixel to its
// left. A copy of the row above takes more bits, so it is chosen only if it covers at least this many more
// pixels.
constexpr int64_t kAboveGain = 8;

// Before Huffman coding, the image is a list of integer tokens. A token from 0 to 255 is a literal byte. The
// token `kLeft + n` repeats the pixel on the left n + 3 times, and `kAbove + n` copies n + 3 pixels from the
// row above. (3 is DEFLATE's minimum match length.)
constexpr int kLeft = 256, kAbove = 512;

struct Bits {
    uint32_t value;
    int count;
};

struct Symbol {
    int index;
    Bits extra;
};

// Splits a match length or distance into a DEFLATE symbol index and extra bits (RFC 1951, section 3.2.5).
// `number` is the length or distance minus its minimum value. The symbol encodes the position of the highest
// set bit and the next `precision` bits (2 for lengths, 1 for distances). The remaining low bits are the
// extra bits.
Symbol symbol_of(uint32_t number, int precision) {
    const int extra = std::max(31 - __builtin_clz(number | 1) - precision, 0);
    return {(extra << precision) + static_cast<int>(number >> extra), {number & ((1u << extra) - 1), extra}};
}

Symbol token_symbol(int token) {
    if (token < kLeft) return {token, {0, 0}};
    if (token % 256 == kMaxMatch - kMinMatch) return {kSymbols - 1, {0, 0}};
    const Symbol length = symbol_of(token % 256, 2);
    return {kEnd + 1 + length.index, length.extra};
}

Bits reversed(uint32_t code, int count) {
    uint32_t value = 0;
    for (int bit = 0; bit < count; ++bit) value = value << 1 | (code >> bit & 1);
    return {value, count};
}

// Returns the canonical Huffman code of each symbol, given the symbol frequencies in `weights`. At least two
// frequencies must be nonzero. If a code exceeds DEFLATE's limit of 15 bits, all frequencies are halved
// (rounding up) and the tree is rebuilt, which makes it shallower.
std::array<Bits, kSymbols> huffman_code(std::array<int64_t, kSymbols> weights) {
    using Node = std::pair<int64_t, int>;
    std::array<int, 2 * kSymbols> depths{};
    do {
        std::priority_queue<Node, std::vector<Node>, std::greater<>> roots;
        std::array<int, 2 * kSymbols> parents{};
        for (int i = 0; i < kSymbols; ++i) {
            if (weights[i]) roots.emplace(std::exchange(weights[i], (weights[i] + 1) / 2), i);
        }
        int node = kSymbols;
        for (; roots.size() > 1; ++node) {
            int64_t weight = 0;
            for (int child = 0; child < 2; ++child, roots.pop()) {
                weight += roots.top().first;
                parents[roots.top().second] = node;
            }
            roots.emplace(weight, node);
        }
        while (node--) depths[node] = parents[node] ? depths[parents[node]] + 1 : 0;
    } while (*std::max_element(depths.begin(), depths.end()) > kMaxBits);
    std::array<Bits, kSymbols> codes{};
    uint32_t next = 0;
    for (int count = 1; count <= kMaxBits; ++count, next *= 2) {
        for (int i = 0; i < kSymbols; ++i) {
            if (depths[i] == count) codes[i] = reversed(next++, count);
        }
    }
    return codes;
}

int64_t common_length(const uint8_t* a, const uint8_t* b, int64_t most) {
    int64_t length = 0;
    while (length + 8 <= most && std::memcmp(a + length, b + length, 8) == 0) length += 8;
    while (length < most && a[length] == b[length]) ++length;
    return length;
}

std::vector<uint16_t> tokens_of(const uint8_t* labels, int64_t height, int64_t width) {
    std::vector<uint16_t> tokens;
    for (int64_t y = 0; y < height; ++y) {
        // Every PNG row starts with a filter type byte, and 0 means unfiltered.
        tokens.push_back(0);
        for (int64_t x = 0; x < width;) {
            const uint8_t* here = labels + y * width + x;
            const int64_t most = std::min(width - x, kMaxMatch);
            const int64_t left = x > 0 ? common_length(here, here - 1, most) : 0;
            const bool may_gain = y > 0 && width < kMaxDistance && left + kAboveGain <= most;
            const int64_t above = may_gain ? common_length(here, here - width, most) : 0;
            const bool is_above = above >= left + kAboveGain;
            const int64_t length = is_above ? above : left >= kMinMatch ? left : 1;
            tokens.push_back(length == 1 ? *here : (is_above ? kAbove : kLeft) + length - kMinMatch);
            x += length;
        }
    }
    return tokens;
}

// Writes the number of pixels with each label to `pixel_counts`. Returns the Adler-32 checksum that zlib
// needs, computed over the PNG rows (a zero byte, then the row's labels). For speed, the counts and the
// checksum are updated once per run of equal labels instead of once per pixel.
uint32_t count_labels(const uint8_t* labels, int64_t height, int64_t width, int64_t* pixel_counts) {
    constexpr int64_t modulus = 65521;
    int64_t sum = 1, sums = 0;
    std::fill_n(pixel_counts, 256, 0);
    for (const uint8_t* row = labels; row < labels + height * width; row += width) {
        // Update the Adler-32 checksum for the zero byte (the PNG filter type) that starts each row. A zero
        // leaves the byte sum `sum` unchanged, so only `sums`, the running total of `sum`, grows.
        sums += sum;
        int64_t start = 0;
        const auto end_run = [&](int64_t last) {
            const int64_t length = last + 1 - std::exchange(start, last + 1), label = row[last];
            pixel_counts[label] += length;
            sums = (sums + length * sum + length * (length + 1) / 2 % modulus * label) % modulus;
            sum = (sum + length * label) % modulus;
        };
        visit_changes(row + 1, width - 1, end_run);
        end_run(width - 1);
    }
    return static_cast<uint32_t>(sums << 16 | sum);
}

std::vector<uint8_t> zlib_stream(const std::vector<uint16_t>& tokens, int64_t width, uint32_t checksum) {
    std::array<int64_t, kSymbols> weights{};
    weights[kEnd] = 1;
    for (const int token : tokens) ++weights[token_symbol(token).index];
    const std::array<Bits, kSymbols> codes = huffman_code(weights);
    const Symbol above = symbol_of(static_cast<uint32_t>(std::min(width, kMaxDistance - 1)), 1);

    std::vector<uint8_t> out = {0x78, 0x01};
    Bits pending = {0, 0};
    const auto put = [&](Bits bits) {
        pending = {pending.value | bits.value << pending.count, pending.count + bits.count};
        for (; pending.count >= 8; pending.count -= 8, pending.value >>= 8)
            out.push_back(pending.value & 255);
    };
    // DEFLATE block header: this is the final block, and it uses dynamic Huffman codes.
    put({0b101, 3});
    put({kSymbols - 257, 5});
    put({static_cast<uint32_t>(above.index), 5});
    put({19 - 4, 4});
    // A DEFLATE header lists the length of each Huffman code, and that list is itself encoded with an
    // alphabet of 19 symbols. Declare the simplest such encoding: the first three symbols, which stand for
    // repeats, are unused (0 bits), and the 16 symbols for the lengths 0 to 15 take 4 bits each.
    for (int i = 0; i < 19; ++i) put({i < 3 ? 0u : 4u, 3});
    for (const Bits& code : codes) put(reversed(code.count, 4));
    for (int i = 0; i <= above.index; ++i) put(reversed(i == 0 || i == above.index, 4));
    for (const int token : tokens) {
        const Symbol symbol = token_symbol(token);
        put(codes[symbol.index]);
        put(symbol.extra);
        if (token >= kLeft) put({token >= kAbove, 1});
        if (token >= kAbove) put(above.extra);
    }
    put(codes[kEnd]);
    put({0, (8 - pending.count) % 8});
    for (int shift = 24; shift >= 0; shift -= 8) put({checksum >> shift & 255, 8});
    return out;
}

}  // namespace
}  // namespace zoofleet

int32_t zoofleet_compress_label_maps(const uint8_t* const* maps, const int64_t* sizes, int64_t count,
                                     int64_t* pixel_counts, int64_t* class_counts, uint8_t* data,
                                     int64_t capacity, int64_t* offsets) {
    if (count < 0 || capacity < 0) return ZOOFLEET_INVALID_ARGUMENT;
    return zoofleet::guarded([&]() -> int32_t {
        std::vector<std::vector<uint8_t>> encoded;
        for (int64_t i = 0; i < count; ++i) {
            const int64_t height = sizes[2 * i], width = sizes[2 * i + 1];
            if (std::min(height, width) < 1 || std::max(height, width) > INT32_MAX) {
                return ZOOFLEET_INVALID_ARGUMENT;
            }
            const uint8_t* map = maps[i];
            const uint32_t checksum = zoofleet::count_labels(map, height, width, pixel_counts + 256 * i);
            for (class_counts[i] = 256; !pixel_counts[256 * i + class_counts[i] - 1];) --class_counts[i];
            encoded.push_back(
                zoofleet::zlib_stream(zoofleet::tokens_of(map, height, width), width, checksum));
        }
        return zoofleet::store(encoded, data, capacity, offsets);
    });
}
