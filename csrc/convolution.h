// What the methods of convolution share: direct (convolution.cpp), pointwise (pointwise.cpp), Winograd's
// (winograd.cpp) and depthwise (depthwise.cpp).
//
// Vector code is written once over W, the floats in a vector. The compiler splits vectors that are wider than
// the CPU's, so every W runs on every CPU.

#ifndef ZOOFLEET_CONVOLUTION_H_
#define ZOOFLEET_CONVOLUTION_H_

#include <algorithm>
#include <cstdint>
#include <memory>
#include <new>

#include "parallel.h"
#include "zoofleet_ops.h"

namespace zoofleet::conv {

using Params = zoofleet_conv_params;

constexpr int64_t kRows = 6;           // rows of the matrix kernel
constexpr int64_t kLine = 16;          // floats in a cache line
constexpr int64_t kDepth = 256;        // most terms of one product, so that its weights stay in the cache
constexpr int64_t kWeightPlanes = 36;  // of a filter in Winograd's method

constexpr int64_t ceil_div(int64_t a, int64_t b) { return (a + b - 1) / b; }
constexpr int64_t round_up(int64_t a, int64_t b) { return ceil_div(a, b) * b; }

// Splits `count` rows into equal blocks of about `most`, and returns their size, a multiple of kRows.
constexpr int64_t block_size(int64_t count, int64_t most) {
    return round_up(ceil_div(count, ceil_div(count, most)), kRows);
}

// The output's height or width before pooling.
inline int64_t output_side(const Params& p, int64_t side) {
    return (side + 2 * p.padding - p.dilation * (p.kernel_size - 1) - 1) / p.stride + 1;
}

// With few channels, Winograd's transforms cost more than the multiplications that they save.
inline bool is_winograd(const Params& p) {
    if (p.groups != 1 || p.kernel_size != 3 || (p.is_direct && p.dilation == 1)) return false;
    const int64_t channels = std::min(p.in_channels, p.out_channels);
    // Stride 2 saves less. Its largest filters meet small images, where reading four times the weights costs
    // more.
    if (p.stride == 2) return p.dilation == 1 && channels >= 32 && p.in_channels <= 100000 / p.out_channels;
    return p.stride == 1 && p.padding == p.dilation && (p.dilation > 1 || channels >= 16);
}

// The packed weights: planes of panels (depth, panel), then the bias. Outputs are padded with zeros.
struct Packing {
    explicit Packing(const Params& p)
        : planes(is_winograd(p) ? kWeightPlanes : 1),
          depth(p.in_channels / p.groups * (is_winograd(p) ? 1 : p.kernel_size * p.kernel_size)),
          panel(p.groups > 1 ? p.out_channels : p.lanes * vectors(p)),
          outputs(round_up(p.out_channels, panel)) {}
    // Sums take 12 of AVX2's 16 registers, or 24 of AVX-512's 32 unless that adds much padding.
    static int64_t vectors(const Params& p) {
        return p.lanes == 16 && 8 * round_up(p.out_channels, 64) <= 9 * round_up(p.out_channels, 32) ? 4 : 2;
    }
    int64_t bias() const { return planes * outputs * depth; }
    int64_t size() const { return bias() + outputs; }
    // Small weights stay in the L2 cache, so it is the images that need prefetching.
    bool is_small() const { return size() <= 160000; }
    int64_t planes, depth, panel, outputs;
};

// The first channel of an output pixel, and of the residual that is added to it, if any.
struct Target {
    float* output = nullptr;
    const float* residual = nullptr;

    Target moved(int64_t in_output, int64_t in_residual) const {
        return {output + in_output, residual ? residual + in_residual : nullptr};
    }
};

// One call of zoofleet_conv.
struct Call {
    const Params& p;
    const float *input, *packed, *residual;
    float* output;

    // Where an output pixel, counted through all images, is finished.
    Target target(int64_t pixel) const {
        return {output + pixel * p.output_pitch, residual ? residual + pixel * p.residual_pitch : nullptr};
    }
};

struct AlignedDelete {
    void operator()(float* floats) const { ::operator delete[](floats, std::align_val_t{4 * kLine}); }
};

inline std::unique_ptr<float[], AlignedDelete> allocate(int64_t floats) {
    return std::unique_ptr<float[], AlignedDelete>(new (std::align_val_t{4 * kLine}) float[floats]);
}

template <int W>
struct Lanes {
    typedef float Vector __attribute__((vector_size(4 * W), aligned(4), may_alias));
    typedef uint32_t Bits __attribute__((vector_size(4 * W)));
};

// An unrolled loop. Taking K vectors through each step of a calculation together hides its latency.
#define ZOOFLEET_EACH(i, K) _Pragma("GCC unroll 8") for (int i = 0; i < K; ++i)

// The bounds of clamping. If they were constants, GCC would compare and blend instead of using min and max.
struct Limits {
    float zero = 0, six = 6, lowest_logit = -88.7f, highest_logit = 86;
};
extern const Limits limits;

// Replaces x with x / (1 + exp(-x)), or for a sigmoid with 1 / (1 + exp(-x)). The relative error is below
// 1e-6 unless x is very negative.
template <int W, int K>
ZOOFLEET_INLINE void apply_logistic(typename Lanes<W>::Vector* x, bool is_sigmoid) {
    using V = typename Lanes<W>::Vector;
    using Bits = typename Lanes<W>::Bits;
    // Adding 1.5 * 2^23 leaves an integer in the lowest bits, and 127 makes it the exponent of a float.
    constexpr float kRounder = 12582912.0f + 127;
    // For f from -0.5 to 0.5, 2^f = P(f) / P(-f) with P(f) = kConstant + kLinear f + f^2, fitted for the
    // least relative error. The quotient costs nothing, because the logistic function divides anyway.
    constexpr float kConstant = 1 / 0.0399375270, kLinear = 0.346571423 / 0.0399375270;
    constexpr float kPower = -1.44269504f;  // exp(-x) = 2^(kPower x)
    const V zero = {}, lowest = zero + limits.lowest_logit, highest = zero + limits.highest_logit;
    V f[K], rounded[K];
    ZOOFLEET_EACH(i, K) f[i] = x[i] < lowest ? lowest : x[i];  // there, the power becomes infinity
    ZOOFLEET_EACH(i, K) f[i] = f[i] > highest ? highest : f[i];
    if (is_sigmoid) {
        ZOOFLEET_EACH(i, K) x[i] = zero + 1.0f;
    }
    ZOOFLEET_EACH(i, K) rounded[i] = f[i] * kPower + kRounder;
    ZOOFLEET_EACH(i, K) f[i] = f[i] * kPower + (kRounder - rounded[i]);
    ZOOFLEET_EACH(i, K) {
        const V even = f[i] * f[i] + kConstant, below = even - f[i] * kLinear;
        const V above = even + f[i] * kLinear, power = (V)((Bits)rounded[i] << 23);
        x[i] *= below / (above * power + below);
    }
}

// Adds the residual to N vectors of each of R pixels, and stores their activation. The pixels' outputs are
// `pitch` apart. NaN stays NaN, as in torch.
template <int W, int R, int N>
ZOOFLEET_INLINE void store_activations(const Params& p, typename Lanes<W>::Vector* x, const Target& target,
                                       int64_t pitch) {
    using V = typename Lanes<W>::Vector;
    constexpr int K = R * N;
    const int32_t activation = p.activation, residual = p.residual;
    const V zero = V{} + limits.zero, six = V{} + limits.six;
    const float* const residuals = target.residual;
    const int64_t residual_row = p.residual_pitch;
    if (residual == ZOOFLEET_BEFORE_ACTIVATION) {
        ZOOFLEET_EACH(i, K) x[i] += *reinterpret_cast<const V*>(residuals + i / N * residual_row + i % N * W);
    }
    if (activation == ZOOFLEET_SILU || activation == ZOOFLEET_SIGMOID) {
        apply_logistic<W, K>(x, activation == ZOOFLEET_SIGMOID);
    } else if (activation == ZOOFLEET_RELU) {
        ZOOFLEET_EACH(i, K) x[i] = x[i] < zero ? zero : x[i];
    } else if (activation != ZOOFLEET_IDENTITY) {
        ZOOFLEET_EACH(i, K) {
            V clamped = activation == ZOOFLEET_HARDSWISH ? x[i] + 3.0f : x[i];
            clamped = clamped < zero ? zero : clamped;
            clamped = clamped > six ? six : clamped;
            x[i] = activation == ZOOFLEET_HARDSWISH ? x[i] * clamped * (1.0f / 6) : clamped;
        }
    }
    if (residual == ZOOFLEET_AFTER_ACTIVATION) {
        ZOOFLEET_EACH(i, K) x[i] += *reinterpret_cast<const V*>(residuals + i / N * residual_row + i % N * W);
    }
    float* const output = target.output;
    ZOOFLEET_EACH(i, K) * reinterpret_cast<V*>(output + i / N * pitch + i % N * W) = x[i];
}

// Adds the bias to sums that are `sums_row` apart, and continues as `store_activations`.
template <int W, int R, int N>
ZOOFLEET_INLINE void finish_vectors(const Params& p, const float* sums, int64_t sums_row, const float* bias,
                                    const Target& target, int64_t pitch) {
    using V = typename Lanes<W>::Vector;
    V x[R * N];
    ZOOFLEET_EACH(i, R * N) {
        x[i] = *reinterpret_cast<const V*>(sums + i / N * sums_row + i % N * W) +
               *reinterpret_cast<const V*>(bias + i % N * W);
    }
    store_activations<W, R, N>(p, x, target, pitch);
}

// `finish_vectors` for any number of channels of one pixel.
template <int W>
ZOOFLEET_INLINE void finish(const Params& params, const float* sums, const float* bias, int64_t count,
                            const Target target) {
    const Params p = params;  // a copy stays in registers
    int64_t k = 0;
    for (; k + 4 * W <= count; k += 4 * W)
        finish_vectors<W, 1, 4>(p, sums + k, 0, bias + k, target.moved(k, k), 0);
    for (; k + W <= count; k += W) finish_vectors<W, 1, 1>(p, sums + k, 0, bias + k, target.moved(k, k), 0);
    for (; k + 4 <= count; k += 4) finish_vectors<4, 1, 1>(p, sums + k, 0, bias + k, target.moved(k, k), 0);
    for (; k < count; ++k) finish_vectors<1, 1, 1>(p, sums + k, 0, bias + k, target.moved(k, k), 0);
}

#ifdef __x86_64__
template <typename Step>
__attribute__((target("avx512f,avx2,fma"))) void run_avx512(const Step& step) {
    step.template run<16>();
}

template <typename Step>
__attribute__((target("avx2,fma"))) void run_avx2(const Step& step) {
    step.template run<8>();
}
#endif

// Only tests use vectors that are wider than the CPU's, so compile time matters more here than speed.
template <typename Step>
__attribute__((cold, noinline)) void run_split(int32_t lanes, const Step& step) {
    lanes == 8 ? step.template run<8>() : step.template run<16>();
}

// Calls step.run<lanes>(), compiled for the instruction set of that width.
template <typename Step>
void run(int32_t lanes, const Step& step) {
    if (lanes == 4) return step.template run<4>();  // NEON or SSE
#ifdef __x86_64__
    if (lanes <= zoofleet_conv_lanes()) return lanes == 16 ? run_avx512(step) : run_avx2(step);
#endif
    run_split(lanes, step);
}

// Memory to prefetch during a product. An integer, because it may lie outside any array.
struct Ahead {
    Ahead() = default;
    Ahead(const float* base, int64_t offset, int64_t floats)
        : address(reinterpret_cast<uintptr_t>(base) + 4 * offset), bytes(4 * floats) {}
    uintptr_t address = 0;
    int64_t bytes = 0;
};

// Prefetches the line that is `offset` floats after `base`, which may lie outside any array.
ZOOFLEET_INLINE void prefetch(const float* base, int64_t offset) {
    __builtin_prefetch(reinterpret_cast<const void*>(Ahead(base, offset, 0).address), 0, 2);
}

// sums (rows, panel) = inputs (rows, segments * depth) x weights (segments * depth, panel).
struct Product {
    const float* const* inputs;  // (segments, pitch): where each segment of each row begins
    int64_t pitch;               // at least `rows` rounded up to even; these rows are all read and written
    int64_t offset;              // added to each pointer of `inputs`
    int64_t rows, segments, depth;
    const float* weights;
    int64_t panel;
    float* sums;
    int64_t sums_row;
    bool resume;  // add to `sums`
    // Prefetched meanwhile. For each kRows rows: as much as `weights` at most, and a line for every four
    // terms.
    Ahead large, small;
    // If `target` is set, `channels` of each row's sums are finished into it. Its rows are `output_pitch`
    // apart.
    const float* bias = nullptr;
    Target target = {};
    int64_t output_pitch = 0, channels = 0;
    bool prefetch_output = false;
};

void multiply(const Params& p, const Product& product);

int64_t winograd_tiles(const Params& p);
void winograd_pack(const Params& p, const float* weight, float* packed);
void winograd(const Call& call, int64_t first_tile, int64_t end_tile);

// Output pixels are counted through all images.
void pointwise(const Call& call, int64_t begin, int64_t end);

// Output rows are counted through all images.
void depthwise(const Call& call, int64_t first_row, int64_t end_row);

}  // namespace zoofleet::conv

#endif  // ZOOFLEET_CONVOLUTION_H_
