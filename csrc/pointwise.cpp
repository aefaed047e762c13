// A specialized kernel for 1x1 convolutions with few weights. Their dot products are short, so the general
// kernel (convolution.cpp) would spend much of its time building tables of input pointers and passing sums
// through a scratch buffer. This kernel writes the results from registers directly to the output.

#include "convolution.h"

namespace zoofleet::conv {
namespace {

// Number of pixels processed as one block. It is small enough that a block's inputs stay in the L1 cache
// while all of its output channels are computed.
constexpr int64_t kBlock = 48;

// Up to this many leftover pixels are faster one by one than in a partly empty tile.
constexpr int64_t kSinglePixels = 2;

// The rows of a tile with three vectors, if a panel has two. Its 12 sums still fit in 16 registers.
constexpr int kWideRows = 4;

constexpr int32_t kAnyActivation = -1;

// Computes the 1x1 convolution sums of `R` pixels, for `M` SIMD vectors of `W` output channels each.
// `rows[r]` points to the `depth` input channels of pixel r. `weights` has consecutive panels of shape
// (depth, N * W), of which the first `M * W` columns are used. Writes the results to `sums`, as (R, M)
// vectors.
template <int W, int N, int M, int R = kRows>
ZOOFLEET_INLINE void sum_tile(const float* const* rows, int64_t depth, const float* weights,
                              typename Lanes<W>::Vector* sums) {
    using V = typename Lanes<W>::Vector;
#pragma GCC unroll 24
    for (int i = 0; i < R * M; ++i) sums[i] = V{};
#pragma GCC unroll 4
    for (int64_t c = 0; c < depth; ++c, weights += N * W) {
        V factors[M];
        ZOOFLEET_EACH(n, M) factors[n] = reinterpret_cast<const V*>(weights)[n / N * depth * N + n % N];
        ZOOFLEET_EACH(r, R) {
            const float value = rows[r][c];
            ZOOFLEET_EACH(n, M) sums[r * M + n] += value * factors[n];
        }
    }
}

// Fast path of the 1x1 convolution, for a pixel range [begin, end) whose length is a multiple of `R`, the
// number of pixels computed at once. Computes and stores `M` full SIMD vectors of output channels, starting
// at `channel`. The weights are stored in panels of `N` vectors of output channels.
// With `kNarrowing`, the computed vectors are that many times shorter, for a remainder of few channels.
// `kActivation` fixes the activation at compile time, for a convolution without a residual.
template <int N, int M, int kNarrowing = 1, int32_t kActivation = kAnyActivation>
struct WholeTiles {
    static constexpr int R = M > N ? kWideRows : kRows;

    const Call& call;
    const float* bias;
    int64_t begin, end, channel;

    template <int kLanes>
    ZOOFLEET_INLINE void run() const {
        constexpr int W = kLanes / kNarrowing;
        if constexpr ((N == 2 || kLanes == 16) && W >= 4) {
            using V = typename Lanes<W>::Vector;
            constexpr int kTogether = R / M < 2 ? 2 : R / M;
            // Copy the parameters, so that the compiler can keep them in registers across stores to the
            // output.
            Params p = call.p;
            if (kActivation != kAnyActivation) p.activation = kActivation, p.residual = ZOOFLEET_NO_RESIDUAL;
            const float* const weights = call.packed + channel * p.in_channels;
            for (int64_t pixel = begin; pixel < end; pixel += R) {
                const float* rows[R];
                ZOOFLEET_EACH(r, R) rows[r] = call.input + (pixel + r) * p.input_pitch;
                V sums[R * M];
                sum_tile<W, N * kNarrowing, M, R>(rows, p.in_channels, weights, sums);
                ZOOFLEET_EACH(part, R / kTogether) {
                    V* const some = sums + part * kTogether * M;
                    ZOOFLEET_EACH(i, kTogether * M)
                    some[i] += reinterpret_cast<const V*>(bias + channel)[i % M];
                    const Target target = call.target(pixel + part * kTogether).moved(channel, channel);
                    store_activations<W, kTogether, M>(p, some, target, p.output_pitch);
                }
            }
        }
    }
};

// Slow path of the 1x1 convolution, for leftover pixels and channels. Computes and stores up to `M` SIMD
// vectors of output channels, starting at `channel`, for the pixels [begin, end). The number of pixels is
// arbitrary, and the channels need not fill the vectors.
template <int N, int M>
struct PartialTiles {
    const Call& call;
    const float* bias;
    int64_t begin, end, channel;

    template <int W>
    ZOOFLEET_INLINE void run() const {
        if constexpr (N == 2 || W == 16) {
            // Copy the parameters, so that the compiler can keep them in registers across stores to the
            // output.
            const Params p = call.p;
            const int64_t count = std::min<int64_t>(M * W, p.out_channels - channel);
            for (int64_t pixel = begin; pixel < end; pixel += kRows) {
                const float* rows[kRows];
                ZOOFLEET_EACH(r, kRows) rows[r] = call.input + std::min(pixel + r, end - 1) * p.input_pitch;
                typename Lanes<W>::Vector sums[kRows * M], stored[kRows * M];
                sum_tile<W, N, M>(rows, p.in_channels, call.packed + channel * p.in_channels, sums);
#pragma GCC unroll 24
                for (int i = 0; i < kRows * M; ++i) stored[i] = sums[i];
                if (pixel + kRows <= end) {
                    finish_rows<W>(p, reinterpret_cast<const float*>(stored), M * W, bias + channel, count,
                                   call.target(pixel).moved(channel, channel), p.output_pitch);
                    continue;
                }
                for (int64_t r = 0; r < end - pixel; ++r) {
                    finish<W>(p, reinterpret_cast<const float*>(stored + r * M), bias + channel, count,
                              call.target(pixel + r).moved(channel, channel));
                }
            }
        }
    }
};

// Computes all output channels of one pixel, such as the means of a squeeze-and-excitation block. It takes
// several panels of `N` vectors at once, where a tile takes several pixels, and gives the same results.
template <int N>
struct SinglePixel {
    const Call& call;
    const float* bias;
    int64_t pixel;

    template <int W>
    ZOOFLEET_INLINE void run() const {
        if constexpr (N == 2 || W == 16) {
            using V = typename Lanes<W>::Vector;
            constexpr int kVectors = 8, kPanel = N * W;
            const int64_t depth = call.p.in_channels, channels = call.p.out_channels;
            const int64_t last_panel = round_up(channels, kPanel) - kPanel;
            const float* const input = call.input + pixel * call.p.input_pitch;
            for (int64_t k = 0; k < channels; k += kVectors * W) {
                const V* panels[kVectors / N];
                ZOOFLEET_EACH(i, kVectors / N) {
                    const int64_t first = std::min(k + i * kPanel, last_panel);
                    panels[i] = reinterpret_cast<const V*>(call.packed + first * depth);
                }
                V sums[kVectors] = {}, stored[kVectors];
                for (int64_t c = 0; c < depth; ++c) {
                    ZOOFLEET_EACH(i, kVectors) sums[i] += input[c] * panels[i / N][c * N + i % N];
                }
                ZOOFLEET_EACH(i, kVectors) stored[i] = sums[i];
                finish<W>(call.p, reinterpret_cast<const float*>(stored), bias + k,
                          std::min<int64_t>(kVectors * W, channels - k), call.target(pixel).moved(k, k));
            }
        }
    }
};

// Runs `WholeTiles` for one panel. Common activations have their own code, because with a branch on the
// activation, the compiler moves the sums from registers to the stack.
template <int N>
void whole_panel(const Call& call, const float* bias, int64_t begin, int64_t end, int64_t channel) {
    const Params& p = call.p;
    switch (p.residual ? kAnyActivation : p.activation) {
        case ZOOFLEET_RELU:
            return run(p.lanes, WholeTiles<N, N, 1, ZOOFLEET_RELU>{call, bias, begin, end, channel});
        case ZOOFLEET_HARDSWISH:
            return run(p.lanes, WholeTiles<N, N, 1, ZOOFLEET_HARDSWISH>{call, bias, begin, end, channel});
        case ZOOFLEET_SILU:
            return run(p.lanes, WholeTiles<N, N, 1, ZOOFLEET_SILU>{call, bias, begin, end, channel});
        default:
            return run(p.lanes, WholeTiles<N, N>{call, bias, begin, end, channel});
    }
}

template <int N>
void convolve_panels(const Call& call, int64_t begin, int64_t end) {
    const Params& p = call.p;
    const float* const bias = call.packed + Packing(p).bias();
    if ((end - begin) % kRows <= kSinglePixels) {
        while ((end - begin) % kRows) run(p.lanes, SinglePixel<N>{call, bias, --end});
    }
    for (int64_t first = begin; first < end; first += kBlock) {
        const int64_t last = std::min(first + kBlock, end), whole = last - (last - first) % kRows;
        for (int64_t k = 0; k < p.out_channels; k += N * p.lanes) {
            const int64_t left = p.out_channels - k;
            // A last vector on its own would have too few sums to hide the latency of a multiply-add.
            if (N == 2 && left == 3 * p.lanes && (last - first) % kWideRows == 0) {
                run(p.lanes, WholeTiles<2, 3>{call, bias, first, last, k});
                break;
            }
            int64_t done = whole;
            if (left >= N * p.lanes) {
                whole_panel<N>(call, bias, first, whole, k);
            } else if (N == 4 && left == 3 * p.lanes) {
                run(p.lanes, WholeTiles<4, 3>{call, bias, first, whole, k});
            } else if (left == N / 2 * p.lanes) {
                run(p.lanes, WholeTiles<N, N / 2>{call, bias, first, whole, k});
            } else if (left >= 4 && 2 * left == p.lanes) {
                run(p.lanes, WholeTiles<N, 1, 2>{call, bias, first, whole, k});
            } else if (left >= 4 && 4 * left == p.lanes) {
                run(p.lanes, WholeTiles<N, 1, 4>{call, bias, first, whole, k});
            } else {
                done = first;
            }
            if (done == last) continue;
            left <= N / 2 * p.lanes ? run(p.lanes, PartialTiles<N, N / 2>{call, bias, done, last, k})
                                    : run(p.lanes, PartialTiles<N, N>{call, bias, done, last, k});
        }
    }
}

}  // namespace

void pointwise(const Call& call, int64_t begin, int64_t end) {
    (Packing(call.p).panel == 4 * call.p.lanes ? convolve_panels<4> : convolve_panels<2>)(call, begin, end);
}

}  // namespace zoofleet::conv
