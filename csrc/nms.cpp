// Greedy non-maximum suppression (NMS) on the CPU.
//
// Candidate boxes are processed in blocks, in order of decreasing score. First, several threads compare a
// block's candidates with the boxes kept from earlier blocks. Then one thread goes through the surviving
// candidates in order, and compares each with the boxes already kept from the same block.
//
// Kept boxes are stored as one array per coordinate, so that the comparison loop vectorizes. That loop avoids
// the division in the IoU, which is computed exactly only in the rare case that it may exceed the threshold.

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <numeric>
#include <vector>

#include "iou.h"
#include "parallel.h"
#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

// Number of candidate boxes processed as one block. Threads split a block's candidates among themselves, and
// compare them with the boxes kept from earlier blocks.
constexpr int64_t kBlock = 1024;
// Candidates are compared with this many previously kept boxes at a time, so that those boxes stay in the L1
// cache.
constexpr int64_t kTile = 2048;
// A candidate box is compared with this many kept boxes in one vectorized loop, before checking whether any
// of them suppressed it.
constexpr int64_t kChunk = 256;
// Number of box comparisons per additional thread. For less work, starting a thread costs more than it saves.
constexpr int64_t kPairs = 1000000;

template <typename T>
struct Kept {
    std::vector<T> x1, y1, x2, y2, areas;

    void add(const Box<T>& box) {
        x1.push_back(box.x1);
        y1.push_back(box.y1);
        x2.push_back(box.x2);
        y2.push_back(box.y2);
        areas.push_back(area(box));
    }
    int64_t size() const { return static_cast<int64_t>(x1.size()); }
};

// Returns whether `box` has an IoU above `threshold` (which must be >= 0) with any of the boxes [begin, end)
// in `kept`.
//
// Division is slow, so each chunk of boxes is first screened with `intersection >= threshold * union`. Only
// if a box passes is the exact test, `intersection / union > threshold`, run on the chunk. Floating-point
// rounding is monotonic, so the screen never rejects a box that would pass the exact test.
template <typename T>
ZOOFLEET_INLINE bool suppressed_inline(const Kept<T>& kept, int64_t begin, int64_t end, const Box<T> box,
                                       T threshold) {
    const T *x1 = kept.x1.data(), *y1 = kept.y1.data(), *x2 = kept.x2.data(), *y2 = kept.y2.data();
    const T* areas = kept.areas.data();
    const T box_area = area(box);
    for (int64_t chunk = begin; chunk < end; chunk += kChunk) {
        const int64_t stop = std::min(chunk + kChunk, end);
        int32_t near = 0;
        for (int64_t i = chunk; i < stop; ++i) {
            const T inter = intersection(Box<T>{x1[i], y1[i], x2[i], y2[i]}, box);
            near |= (inter > T(0)) & (inter >= threshold * (areas[i] + box_area - inter));
        }
        if (!near) continue;
        int32_t above = 0;
        for (int64_t i = chunk; i < stop; ++i) {
            const T inter = intersection(Box<T>{x1[i], y1[i], x2[i], y2[i]}, box);
            above |= inter / (areas[i] + box_area - inter) > threshold;
        }
        if (above) return true;
    }
    return false;
}

ZOOFLEET_CLONES bool suppressed(const Kept<float>& kept, int64_t begin, int64_t end, Box<float> box,
                                float threshold) {
    return suppressed_inline(kept, begin, end, box, threshold);
}

ZOOFLEET_CLONES bool suppressed(const Kept<double>& kept, int64_t begin, int64_t end, Box<double> box,
                                double threshold) {
    return suppressed_inline(kept, begin, end, box, threshold);
}

// Runs greedy non-maximum suppression on `count` boxes that have the same class label. `order` lists the
// indices of all boxes by decreasing score, and box i of this group is `boxes[order[ranks[i]]]`. Sets
// `stays[ranks[i]]` to 0 if that box is suppressed.
template <typename T>
void nms_group(const Box<T>* boxes, const int64_t* order, const int64_t* ranks, int64_t count, T threshold,
               int64_t threads, uint8_t* stays) {
    Kept<T> kept;
    for (int64_t block = 0; block < count; block += kBlock) {
        const int64_t end = std::min(block + kBlock, count);
        const int64_t before = kept.size();
        const auto hold_against_kept = [&](int64_t from, int64_t to) {
            for (int64_t tile = 0; tile < before; tile += kTile) {
                for (int64_t i = block + from; i < block + to; ++i) {
                    uint8_t& stay = stays[ranks[i]];
                    stay = stay && !suppressed(kept, tile, std::min(tile + kTile, before),
                                               boxes[order[ranks[i]]], threshold);
                }
            }
        };
        const int64_t shares = std::min(threads, 1 + before * (end - block) / kPairs);
        parallel_for(shares, end - block, hold_against_kept);
        for (int64_t i = block; i < end; ++i) {
            const Box<T>& box = boxes[order[ranks[i]]];
            uint8_t& stay = stays[ranks[i]];
            stay = stay && !suppressed(kept, before, kept.size(), box, threshold);
            if (stay) kept.add(box);
        }
    }
}

template <typename T>
int32_t nms(const void* boxes, const int64_t* order, const int64_t* labels, int64_t count,
            double iou_threshold, int64_t threads, int64_t* keep, int64_t* kept) {
    const T threshold = round_down<T>(iou_threshold);
    std::vector<uint8_t> stays(static_cast<std::size_t>(count), 1);
    std::vector<int64_t> ranks(static_cast<std::size_t>(count));
    std::iota(ranks.begin(), ranks.end(), int64_t{0});
    if (labels) {
        std::stable_sort(ranks.begin(), ranks.end(),
                         [&](int64_t a, int64_t b) { return labels[order[a]] < labels[order[b]]; });
    }
    for (int64_t begin = 0, end; begin < count; begin = end) {
        const int64_t* first = ranks.data() + begin;
        end = count;
        if (labels) {
            const int64_t label = labels[order[*first]];
            end = std::find_if(first, first + (count - begin),
                               [&](int64_t r) { return labels[order[r]] != label; }) -
                  ranks.data();
        }
        nms_group(static_cast<const Box<T>*>(boxes), order, first, end - begin, threshold, threads,
                  stays.data());
    }
    *kept = 0;
    for (int64_t rank = 0; rank < count; ++rank) {
        if (stays[rank]) keep[(*kept)++] = order[rank];
    }
    return ZOOFLEET_OK;
}

}  // namespace
}  // namespace zoofleet

int32_t zoofleet_ops_abi(void) { return ZOOFLEET_OPS_ABI; }

int32_t zoofleet_nms(const void* boxes, const int64_t* order, const int64_t* labels, int64_t count,
                     double iou_threshold, int32_t dtype, int32_t threads, int64_t* keep, int64_t* kept) {
    if (count < 0 || !(iou_threshold >= 0)) return ZOOFLEET_INVALID_ARGUMENT;
    return zoofleet::guarded([&]() -> int32_t {
        switch (dtype) {
            case ZOOFLEET_FLOAT32:
                return zoofleet::nms<float>(boxes, order, labels, count, iou_threshold, threads, keep, kept);
            case ZOOFLEET_FLOAT64:
                return zoofleet::nms<double>(boxes, order, labels, count, iou_threshold, threads, keep, kept);
            default:
                return ZOOFLEET_INVALID_ARGUMENT;
        }
    });
}
