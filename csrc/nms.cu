// Greedy non-maximum suppression (NMS) on a CUDA device. Memory use is linear in the number of boxes, and the
// host never waits for the device.
//
// Boxes with different labels never suppress each other, and detectors use one label per combination of class
// and image. The boxes are therefore partitioned by label, and each thread block handles one partition. The
// block takes its boxes in chunks of one box per thread, in order of decreasing score. For each chunk, it
// drops the boxes that an already kept box suppresses, resolves overlaps within the chunk, and keeps the
// rest.

#include <cstdint>

#include "iou.h"
#include "kernels.h"

namespace zoofleet {

template <typename T>
__device__ bool suppresses(const Labelled<T>& better, const Labelled<T>& other, T threshold) {
    if (better.label != other.label) return false;
    const T inter = intersection(better.box, other.box);
    return inter > T(0) && inter / (area(better.box) + area(other.box) - inter) > threshold;
}

// Divides `count` boxes evenly among the threads of a block. [begin, end) is the calling thread's range.
struct NmsShare {
    int64_t begin, end;

    __device__ explicit NmsShare(int64_t count) {
        const int64_t size = blocks(count, kNmsThreads);
        begin = threadIdx.x * size;
        end = begin + size < count ? begin + size : count;
    }
};

struct NmsSum {
    // When each thread of a block contributes one value, `before` is the sum over the threads with a lower
    // index than the calling thread (an exclusive prefix sum), and `all` is the sum over all threads.
    int64_t before, all;
};

// Sums `value` across the threads of a block. Returns the calling thread's exclusive prefix sum and the
// block's total. All threads of the block must call this function. `counts` is scratch space in shared
// memory.
__device__ inline NmsSum sum_in_block(int64_t value, NmsCounts& counts) {
    counts.of_thread[threadIdx.x] = value;
    __syncthreads();
    NmsSum sum{0, 0};
    for (int64_t thread = 0; thread < kNmsThreads; ++thread) {
        if (thread == threadIdx.x) sum.before = sum.all;
        sum.all += counts.of_thread[thread];
    }
    __syncthreads();
    return sum;
}

template <typename T>
__device__ void run(const NmsDivide<T>& k) {
    const int64_t rank = blockIdx.x * k.kThreads + threadIdx.x;
    if (rank >= k.count) return;
    const auto label = static_cast<unsigned long long>(k.labels ? k.labels[k.order[rank]] : 0);
    k.part_of[rank] = static_cast<T>(label % static_cast<unsigned long long>(k.parts));
}

// Compares the calling thread's box, `chunk.candidates[i]` with i = threadIdx.x, with the lower-scoring boxes
// among the `size` candidates. Writes a bit mask to `chunk.pairs[i]`, in which bit j is set if box j has the
// same label and an IoU above `threshold`.
template <typename T>
__device__ void find_pairs(NmsChunk<T>& chunk, int64_t size, T threshold) {
    const int64_t i = threadIdx.x;
    const Labelled<T> candidate = chunk.candidates[i];
    for (int64_t word = 0; word < kNmsWords; ++word) {
        const int64_t first = 64 * word, last = first + 64 < size ? first + 64 : size;
        unsigned long long bits = 0;
        for (int64_t j = i < first ? first : i + 1; j < last; ++j) {
            if (suppresses(candidate, chunk.candidates[j], threshold)) bits |= 1ull << (j - first);
        }
        chunk.pairs[i][word] = bits;
    }
}

// Decides which of the candidate boxes in `chunk` to keep. Goes through them by decreasing score, keeps each
// one that is not yet suppressed, and marks the boxes that it suppresses (its bit mask in `chunk.pairs`).
//
// In the result, `all` is the number of kept boxes, and `before` is the index of the calling thread's box
// among them, or -1 if it was suppressed. All threads run this sequential loop redundantly, which takes no
// longer than running it on one thread and avoids a barrier.
template <typename T>
__device__ NmsSum walk(const NmsChunk<T>& chunk) {
    NmsSum kept{-1, 0};
    unsigned long long gone[kNmsWords] = {};
    for (int64_t word = 0; word < kNmsWords; ++word) {
        for (int64_t bit = 0; bit < 64; ++bit) {
            const int64_t i = 64 * word + bit;
            if (!chunk.is_left[i] || (gone[word] >> bit & 1)) continue;
            if (i == threadIdx.x) kept.before = kept.all;
            ++kept.all;
            for (int64_t each = 0; each < kNmsWords; ++each) gone[each] |= chunk.pairs[i][each];
        }
    }
    return kept;
}

template <typename T>
__device__ void run(const NmsSuppress<T>& k, NmsChunk<T>& chunk) {
    // Each thread block handles the boxes whose partition, `part_of`, equals its block index. Count those
    // boxes (`own`) and the boxes of lower-numbered partitions (`earlier`). The latter count is the offset of
    // this block's slice in the scratch arrays `k.ranks` and `k.stays`.
    const NmsShare share(k.count);
    int64_t earlier = 0, own = 0;
    for (int64_t rank = share.begin; rank < share.end; ++rank) {
        earlier += k.part_of[rank] < blockIdx.x;
        own += k.part_of[rank] == blockIdx.x;
    }
    const int64_t start = sum_in_block(earlier, chunk.counts).all;
    const NmsSum part = sum_in_block(own, chunk.counts);
    int64_t* ranks = k.ranks + start;
    for (int64_t rank = share.begin, at = part.before; rank < share.end; ++rank) {
        if (k.part_of[rank] == blockIdx.x) ranks[at++] = rank;
    }

    Labelled<T>* stays = k.stays + start;
    const int64_t i = threadIdx.x;
    for (int64_t first = 0, kept = 0; first < part.all; first += kNmsThreads) {
        // Wait until all threads have finished writing to `ranks` and `stays`, which are read below, and have
        // finished reading the shared memory `chunk`, which is overwritten below.
        __syncthreads();
        const int64_t size = part.all - first < kNmsThreads ? part.all - first : kNmsThreads;
        bool is_left = i < size;
        if (is_left) {
            const int64_t index = k.order[ranks[first + i]];
            const Labelled<T> candidate{k.boxes[index], k.labels ? k.labels[index] : 0};
            for (int64_t at = 0; at < kept && is_left; ++at) {
                is_left = !suppresses(stays[at], candidate, k.threshold);
            }
            chunk.candidates[i] = candidate;
        }
        chunk.is_left[i] = is_left;
        __syncthreads();
        if (is_left) find_pairs(chunk, size, k.threshold);
        __syncthreads();
        const NmsSum found = walk(chunk);
        if (found.before >= 0) {
            stays[kept + found.before] = chunk.candidates[i];
            k.is_kept[ranks[first + i]] = 1;
        }
        kept += found.all;
    }
}

template <typename T>
__device__ void run(const NmsCollect<T>& k, NmsCounts& counts) {
    const NmsShare share(k.count);
    int64_t own = 0;
    for (int64_t rank = share.begin; rank < share.end; ++rank) own += k.is_kept[rank];
    const NmsSum kept = sum_in_block(own, counts);
    for (int64_t rank = share.begin, at = kept.before; rank < share.end; ++rank) {
        if (k.is_kept[rank]) k.keep[at++] = k.order[rank];
    }
    if (threadIdx.x == 0) *k.kept = kept.all;
}

}  // namespace zoofleet

ZOOFLEET_KERNEL(NmsDivide, uint8_t)
ZOOFLEET_SHARED_KERNEL(NmsSuppress, float)
ZOOFLEET_SHARED_KERNEL(NmsSuppress, double)
ZOOFLEET_SHARED_KERNEL(NmsCollect, uint8_t)
