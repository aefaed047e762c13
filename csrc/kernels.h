// One struct per CUDA kernel, with its arguments and launch grid. launchers.cpp launches the kernels. The .cu
// files implement them and instantiate them for each supported type T.

#ifndef ZOOFLEET_KERNELS_H_
#define ZOOFLEET_KERNELS_H_

#include <cstdint>

#include "correlation.h"
#include "iou.h"
#include "zoofleet_ops.h"

// Defines `kName`, the name of a CUDA kernel, inside the struct that holds its arguments. The launcher
// appends the element type to find the compiled kernel: for example, "NmsSuppress" becomes
// "NmsSuppress_float".
#define ZOOFLEET_NAME(kernel) static constexpr const char* kName = #kernel

// These macros define a __global__ function named <kernel>_<T>, such as RoiAlignPool_float. It takes the
// argument struct `kernel<T>` and passes it to the matching overload of the device function `run`.
// ZOOFLEET_SHARED_KERNEL also allocates a `kernel<T>::Shared` in shared memory, and passes that too.
#ifdef __CUDACC__
#define ZOOFLEET_KERNEL(kernel, T) \
    extern "C" __global__ void kernel##_##T(zoofleet::kernel<T> arguments) { zoofleet::run(arguments); }
#define ZOOFLEET_SHARED_KERNEL(kernel, T)                                    \
    extern "C" __global__ void kernel##_##T(zoofleet::kernel<T> arguments) { \
        __shared__ zoofleet::kernel<T>::Shared shared;                       \
        zoofleet::run(arguments, shared);                                    \
    }
#endif

namespace zoofleet {

constexpr int64_t kWarp = 32;

// Grid dimensions, in thread blocks.
struct Grid {
    int64_t x, y;
};

// Returns the number of blocks of `size` needed to hold `items`.
ZOOFLEET_HOST_DEVICE inline int64_t blocks(int64_t items, int64_t size) { return (items + size - 1) / size; }

// A box with its class label.
template <typename T>
struct Labelled {
    Box<T> box;
    int64_t label;
};

// Threads per block in the non-maximum suppression (NMS) kernels. A block processes this many boxes at a
// time, one per thread.
constexpr int64_t kNmsThreads = 256;
constexpr int64_t kNmsWords = kNmsThreads / 64;  // 64-bit words in a bit mask with one bit per thread
// Maximum number of partitions in non-maximum suppression. Boxes are partitioned by class label, and each
// partition runs in its own thread block. The limit lets a partition index fit in one byte.
constexpr int64_t kNmsMaxParts = 256;

struct NmsCounts {
    int64_t of_thread[kNmsThreads];
};

// Shared memory of one thread block during non-maximum suppression. It holds the current "chunk": the next
// `kNmsThreads` candidate boxes in order of decreasing score, one per thread.
template <typename T>
struct NmsChunk {
    NmsCounts counts;
    Labelled<T> candidates[kNmsThreads];
    // Bit matrix of overlapping boxes. Bit j of `pairs[i][word]` is set if box `candidates[i]`, provided that
    // it is kept, suppresses the lower-scoring box `candidates[64 * word + j]`.
    unsigned long long pairs[kNmsThreads][kNmsWords];
    // For each candidate box, true if none of the boxes kept before this group of candidates suppresses it.
    bool is_left[kNmsThreads];
};

// First kernel of non-maximum suppression. Boxes with different class labels never suppress each other, so
// this splits them into `parts` partitions that can be processed independently. `order` lists the box indices
// by decreasing score, and `part_of[i]` is set to `labels[order[i]] % parts`.
template <typename T>
struct NmsDivide {
    ZOOFLEET_NAME(NmsDivide);
    static constexpr int64_t kThreads = 256;
    const int64_t *order, *labels;
    int64_t count, parts;
    T* part_of;

    Grid grid() const { return {blocks(count, kThreads), 1}; }
};

// Main kernel of non-maximum suppression. Boxes have been split by class label into `parts` partitions, and
// each thread block processes one partition. `order` lists the box indices by decreasing score, and
// `part_of[i]` is the partition of box `order[i]`. Sets `is_kept[i]` to 1 if that box is kept. `ranks` and
// `stays` are scratch arrays of `count` elements.
template <typename T>
struct NmsSuppress {
    ZOOFLEET_NAME(NmsSuppress);
    static constexpr int64_t kThreads = kNmsThreads;
    using Shared = NmsChunk<T>;
    const Box<T>* boxes;
    const int64_t *order, *labels;
    const uint8_t* part_of;
    int64_t count, parts;
    T threshold;
    int64_t* ranks;
    Labelled<T>* stays;
    uint8_t* is_kept;

    Grid grid() const { return {parts, 1}; }
};

// Last kernel of non-maximum suppression. Copies each box index `order[i]` for which `is_kept[i]` is set to
// `keep`, preserving the order (by decreasing score). Writes the number of copied indices to `*kept`.
template <typename T>
struct NmsCollect {
    ZOOFLEET_NAME(NmsCollect);
    static constexpr int64_t kThreads = kNmsThreads;
    using Shared = NmsCounts;
    const int64_t* order;
    const T* is_kept;
    int64_t count;
    int64_t *keep, *kept;

    Grid grid() const { return {1, 1}; }
};

// RoIAlign forward pass. Uses one thread per element of the output, whose shape is
// (rois, channels, pooled_height, pooled_width).
template <typename T>
struct RoiAlignPool {
    ZOOFLEET_NAME(RoiAlignPool);
    static constexpr int64_t kThreads = 256;
    zoofleet_roi_align_params params;
    int64_t elements;
    const T *input, *rois;
    T* output;

    Grid grid() const { return {blocks(elements, kThreads), 1}; }
};

// RoIAlign backward pass. Each thread adds the gradient of one output element to `grad_input`.
template <typename T>
struct RoiAlignSpread {
    ZOOFLEET_NAME(RoiAlignSpread);
    static constexpr int64_t kThreads = 256;
    zoofleet_roi_align_params params;
    int64_t elements;
    const T *grad, *rois;
    T* grad_input;

    Grid grid() const { return {blocks(elements, kThreads), 1}; }
};

// Resizes masks to their boxes in the image, thresholds them, and finds their 0/1 transitions for run-length
// encoding. Uses one thread per image column of each mask.
//
// The kernel is launched twice. First, with `ends` null, it writes each column's number of transitions to
// `changes`. Then, given the prefix sums of those numbers in `changes`, it writes each run's end position to
// `ends`.
template <typename T>
struct PasteRuns {
    ZOOFLEET_NAME(PasteRuns);
    static constexpr int64_t kThreads = 256;
    zoofleet_paste_params params;
    const T* masks;
    const int64_t* extents;
    int64_t *changes, *ends;

    Grid grid() const { return {blocks(params.masks * params.width, kThreads), 1}; }
};

// First pass of a resize: resizes each row of `image` to the output width. Writes the intermediate image, of
// shape (height, out_width, 3), to `narrow`.
template <typename T>
struct ResizeNarrowRows {
    ZOOFLEET_NAME(ResizeNarrowRows);
    static constexpr int64_t kThreads = 256;
    zoofleet_resize_params params;
    zoofleet_resize_taps taps;
    const T* image;
    T* narrow;

    Grid grid() const { return {blocks(params.height * params.out_width * 3, kThreads), 1}; }
};

// Second pass of a resize: resizes the horizontally resized image `narrow` to the output height, and
// normalizes each resulting byte by looking it up in `table`. Table entries are only copied, so `T` is an
// unsigned integer with the size of the real output type (uint16_t for float16, uint32_t for float32).
template <typename T>
struct ResizeWeighRows {
    ZOOFLEET_NAME(ResizeWeighRows);
    static constexpr int64_t kThreads = 256;
    zoofleet_resize_params params;
    zoofleet_resize_taps taps;
    const uint8_t* narrow;
    const T* table;
    T* output;

    Grid grid() const { return {blocks(3 * params.out_height * params.out_width, kThreads), 1}; }
};

// Upsamples segmentation logits bilinearly, and writes the index of the largest channel at each pixel to
// `output`. Uses one thread per output pixel.
template <typename T>
struct ArgmaxLabelPixels {
    ZOOFLEET_NAME(ArgmaxLabelPixels);
    static constexpr int64_t kThreads = 256;
    zoofleet_argmax_params params;
    zoofleet_argmax_taps taps;
    const T* logits;
    uint8_t* output;

    Grid grid() const { return {blocks(params.out_height * params.out_width, kThreads), 1}; }
};

constexpr int64_t kCorrelationWarps = 4;  // warps per block

// Shared memory for the correlation kernels. Each warp handles one pixel of the first feature map, and stores
// here the dot products of that pixel with a square window of pixels in the second feature map.
template <typename T>
struct Dots {
    T of_warp[kCorrelationWarps][kMaxSide * kMaxSide];
};

// Forward pass of the correlation lookup: computes the dot products of each pixel of `features1` with the
// pixels of `features2` around the position given in `coords`. Uses one warp per pixel of `features1`, and
// the warp's threads split the channels.
template <typename T>
struct CorrelationLookUp {
    ZOOFLEET_NAME(CorrelationLookUp);
    static constexpr int64_t kThreads = kCorrelationWarps * kWarp;
    using Shared = Dots<T>;
    zoofleet_correlation_params params;
    const T *features1, *features2, *coords;
    T* output;

    Grid grid() const { return {blocks(params.batch * params.height * params.width, kCorrelationWarps), 1}; }
};

// Backward pass of the correlation lookup, with one warp per pixel of `features1`. From the output gradient
// `grad`, it computes the gradients of `features1`, `features2` and `coords`.
template <typename T>
struct CorrelationSpread {
    ZOOFLEET_NAME(CorrelationSpread);
    static constexpr int64_t kThreads = kCorrelationWarps * kWarp;
    using Shared = Dots<T>;
    zoofleet_correlation_params params;
    const T *grad, *features1, *features2, *coords;
    T *grad1, *grad2, *grad_coords;

    Grid grid() const { return {blocks(params.batch * params.height * params.width, kCorrelationWarps), 1}; }
};

}  // namespace zoofleet

#endif  // ZOOFLEET_KERNELS_H_
