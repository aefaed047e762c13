// Reads the image size and EXIF orientation from JPEG headers (ITU-T T.81, annex B; Exif 2.32, section 4.6).
//
// The files are untrusted, so only common, well-formed JPEG variants are accepted. Any other file is reported
// with a height of 0, and the caller falls back to a general-purpose image decoder.

#include <cstdint>
#include <string_view>

#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

using Bytes = std::string_view;
using namespace std::string_view_literals;

constexpr uint32_t kBaseline = 0xC0, kProgressive = 0xC2, kHuffmanTables = 0xC4, kScan = 0xDA, kApp1 = 0xE1;
constexpr uint32_t kOrientationTag = 0x0112, kShort = 3;
constexpr int64_t kUnusual = -1, kAbsent = 0;

// Maximum number of scans in an accepted JPEG file. Each scan is a decoding pass over the image, so a small
// file with thousands of scans takes seconds to decode. Normal encoders write about ten.
constexpr int kMaxScans = 32;

// Reads an unsigned integer of `size` bytes at offset `at`, big-endian by default. Bytes past the end of
// `data` count as 0.
uint32_t number(Bytes data, std::size_t at, std::size_t size, bool little_endian = false) {
    uint32_t value = 0;
    for (std::size_t i = 0; i < size; ++i) {
        const std::size_t index = at + (little_endian ? size - 1 - i : i);
        value = value << 8 | (index < data.size() ? static_cast<uint8_t>(data[index]) : 0);
    }
    return value;
}

// Returns the orientation (1 to 8) from EXIF data, which is stored in TIFF format. Returns `kAbsent` if the
// first image file directory (IFD) has no orientation tag. Returns `kUnusual` if the data is malformed,
// because image decoders disagree on how to handle that.
int64_t exif_orientation(Bytes tiff) {
    constexpr std::size_t kEntry = 12, kTypeSizes[] = {0, 1, 1, 2, 4, 8, 1, 1, 2, 4, 8, 4, 8, 4};
    const bool little_endian = tiff.substr(0, 4) == "II*\0"sv;
    if (!little_endian && tiff.substr(0, 4) != "MM\0*"sv) return kUnusual;
    const auto read = [&](std::size_t at, std::size_t size) -> std::size_t {
        return number(tiff, at, size, little_endian);
    };
    const std::size_t start = read(4, 4) + 2, end = start + kEntry * read(start - 2, 2);
    if (end > tiff.size()) return kUnusual;
    int64_t orientation = kAbsent;
    for (std::size_t at = start; at < end; at += kEntry) {
        const std::size_t type = read(at + 2, 2), count = read(at + 4, 4);
        if (type >= std::size(kTypeSizes)) return kUnusual;
        const std::size_t size = count * kTypeSizes[type];
        if (size > 4 && read(at + 8, 4) + size > tiff.size()) return kUnusual;
        if (read(at, 2) != kOrientationTag) continue;
        if (type != kShort || count != 1) return kUnusual;
        orientation = static_cast<int64_t>(read(at + 8, 2));
        if (orientation < 1 || orientation > 8) orientation = 1;
    }
    return orientation;
}

// Returns whether a JPEG frame header (SOF segment) describes a common format: 8 bits per sample, and either
// grayscale or color with 4:4:4, 4:2:2, 4:4:0 or 4:2:0 chroma subsampling.
bool is_ordinary(Bytes frame) {
    const uint32_t components = number(frame, 5, 1), luma = number(frame, 7, 1);
    const bool is_color = components == 3 && number(frame, 10, 1) == 0x11 && number(frame, 13, 1) == 0x11;
    return number(frame, 0, 1) == 8 && number(frame, 3, 2) > 0 && (components == 1 || is_color) &&
           (luma == 0x11 || luma == 0x21 || luma == 0x12 || luma == 0x22);
}

bool has_few_scans(Bytes data) {
    int scans = 0;
    for (std::size_t at = 0; (at = data.find("\xFF\xDA"sv, at)) != Bytes::npos; at += 2) {
        if (++scans > kMaxScans) return false;
    }
    return true;
}

zoofleet_jpeg_header read_header(Bytes data) {
    if (data.substr(0, 2) != "\xFF\xD8"sv) return {};
    Bytes frame, exif;
    bool has_xmp_orientation = false;
    std::size_t at = 2;
    while (true) {
        const uint32_t marker = number(data, at + 1, 1), length = number(data, at + 2, 2);
        if (number(data, at, 1) != 0xFF || length < 2 || at + 2 + length > data.size()) return {};
        if (marker == kScan) break;
        const Bytes body = data.substr(at + 4, length - 2);
        if (marker >= kBaseline && marker <= kProgressive) {
            if (!frame.empty()) return {};
            frame = body;
        } else if (marker == kApp1 && body.substr(0, 6) == "Exif\0\0"sv) {
            if (!exif.empty()) return {};
            exif = body;
        } else if (marker == kApp1) {
            has_xmp_orientation |= body.find("tiff:Orientation"sv) != Bytes::npos;
        } else if ((marker < kScan && marker != kHuffmanTables) || marker == 0xFF) {
            return {};
        }
        at += 2 + length;
    }
    const int64_t orientation = exif.empty() ? kAbsent : exif_orientation(exif.substr(6));
    if (orientation == kUnusual || (orientation == kAbsent && has_xmp_orientation)) return {};
    if (!is_ordinary(frame) || !has_few_scans(data.substr(at))) return {};
    return {number(frame, 1, 2), number(frame, 3, 2), orientation == kAbsent ? 1 : orientation};
}

}  // namespace
}  // namespace zoofleet

void zoofleet_jpeg_headers(const char* const* files, const int64_t* sizes, int64_t count,
                           zoofleet_jpeg_header* headers) {
    for (int64_t i = 0; i < count; ++i) {
        headers[i] = zoofleet::read_header({files[i], static_cast<std::size_t>(sizes[i])});
    }
}
