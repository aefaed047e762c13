// 3x3 convolution by Winograd's minimal filtering F(4x4, 3x3): 36 multiplications for a tile of 4x4 outputs
// instead of 144 (Lavin and Gray, "Fast Algorithms for Convolutional Neural Networks", 2016).
//
// Tiles are taken in blocks. Each block is transformed into 36 planes of (tiles, channels), each plane is
// multiplied by its plane of the transformed weights, and the products are transformed back. A dilated
// convolution is an ordinary one on each of dilation^2 interleaved grids. A 1x1 convolution is the same
// with tiles of one pixel, one plane, and transforms that only copy.
//
// The code is written once over W, the floats in a vector. The compiler splits vectors that are wider than
// the CPU's, so every W runs on every CPU.

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <limits>
#include <memory>
#include <new>

#include "parallel.h"
#include "zoofleet_ops.h"

namespace zoofleet {
namespace {

using Params = zoofleet_winograd_params;

// The interpolation points are 0, +-kA, +-kB and infinity. These round less than the usual 1 and 2.
constexpr float kA = 0.625f, kB = 1.5f;
constexpr int64_t kPlanes = 36;
constexpr int64_t kRows = 6;  // tiles of the matrix kernel; with two vectors each, 12 of AVX2's 16 registers
constexpr int64_t kBlock = 48;  // tiles that share one pass over the weights
constexpr int64_t kLine = 16;   // floats in a cache line

constexpr int64_t ceil_div(int64_t a, int64_t b) { return (a + b - 1) / b; }
constexpr int64_t round_up(int64_t a, int64_t b) { return ceil_div(a, b) * b; }

template <int W>
struct Lanes {
    typedef float Vector __attribute__((vector_size(4 * W), aligned(4), may_alias));
};

// Where tiles lie. Along an axis, tile i of a 3x3 convolution covers first(i), first(i) + step, and so on.
struct Tiling {
    explicit Tiling(const Params& p) : step(p.step), rows(along(p, p.height)), columns(along(p, p.width)) {}
    static int64_t along(const Params& p, int64_t side) {
        if (p.kernel_size == 1) return ceil_div(side, p.step);
        return side / (4 * p.step) * p.step + std::min(side % (4 * p.step), p.step);
    }
    int64_t first(int64_t i) const { return i / step * 4 * step + i % step; }
    int64_t image(int64_t tile) const { return tile / (rows * columns); }
    int64_t top(int64_t tile) const { return first(tile / columns % rows); }
    int64_t left(int64_t tile) const { return first(tile % columns); }
    int64_t step, rows, columns;
};

// B^T d for six vectors that are `stride` apart, in place.
template <typename V>
ZOOFLEET_INLINE void transform_input_line(V* d, int stride) {
    constexpr float a2 = kA * kA, b2 = kB * kB;
    const V d0 = d[0], d1 = d[stride], d2 = d[2 * stride], d3 = d[3 * stride], d4 = d[4 * stride];
    const V even_a = d4 - b2 * d2, odd_a = d3 - b2 * d1, even_b = d4 - a2 * d2, odd_b = d3 - a2 * d1;
    d[0] = a2 * b2 * d0 - (a2 + b2) * d2 + d4;
    d[stride] = even_a + kA * odd_a;
    d[2 * stride] = even_a - kA * odd_a;
    d[3 * stride] = even_b + kB * odd_b;
    d[4 * stride] = even_b - kB * odd_b;
    d[5 * stride] = a2 * b2 * d1 - (a2 + b2) * d3 + d[5 * stride];
}

// A^T m for six vectors that are `stride` apart; the four results replace the first four.
template <typename V>
ZOOFLEET_INLINE void transform_output_line(V* m, int stride) {
    const V even_a = m[stride] + m[2 * stride], odd_a = m[stride] - m[2 * stride];
    const V even_b = m[3 * stride] + m[4 * stride], odd_b = m[3 * stride] - m[4 * stride];
    m[0] = m[0] + even_a + even_b;
    m[stride] = kA * odd_a + kB * odd_b;
    m[2 * stride] = kA * kA * even_a + kB * kB * even_b;
    m[3 * stride] = kA * kA * kA * odd_a + kB * kB * kB * odd_b + m[5 * stride];
}

// Writes one tile's row of each plane; the planes are `plane` floats apart.
template <int W>
ZOOFLEET_INLINE void transform_input(const Params& p, const Tiling& tiling, int64_t tile, const float* input,
                                     int64_t plane, float* row) {
    using V = typename Lanes<W>::Vector;
    const float* pixels[kPlanes];
    const int64_t image = tiling.image(tile), top = tiling.top(tile), left = tiling.left(tile);
    for (int i = 0; i < kPlanes; ++i) {
        const int64_t y = top + (i / 6 - 1) * p.step, x = left + (i % 6 - 1) * p.step;
        const bool inside = y >= 0 && y < p.height && x >= 0 && x < p.width;
        pixels[i] = inside ? input + ((image * p.height + y) * p.width + x) * p.in_channels : nullptr;
    }
    for (int64_t c = 0; c < p.in_channels; c += W) {
        V d[kPlanes];
        if (c + W <= p.in_channels) {
            for (int i = 0; i < kPlanes; ++i)
                d[i] = pixels[i] ? *reinterpret_cast<const V*>(pixels[i] + c) : V{};
        } else {
            for (int i = 0; i < kPlanes; ++i) {
                d[i] = V{};
                if (pixels[i]) std::memcpy(&d[i], pixels[i] + c, (p.in_channels - c) * sizeof(float));
            }
        }
        for (int x = 0; x < 6; ++x) transform_input_line(d + x, 6);
        for (int y = 0; y < 6; ++y) {
            transform_input_line(d + 6 * y, 1);
            for (int i = 6 * y; i < 6 * y + 6; ++i) *reinterpret_cast<V*>(row + i * plane + c) = d[i];
        }
    }
}

// out (R, 2 W) = in (R, depth) x panel (depth, 2 W). Prefetches depth / 4 cache lines from `ahead` on.
template <int W, int R>
ZOOFLEET_INLINE void multiply(const float* in, int64_t in_row, const float* panel, int64_t depth,
                              const float* ahead, float* out, int64_t out_row) {
    using V = typename Lanes<W>::Vector;
    V low[R] = {}, high[R] = {};
    for (int64_t group = 0; group < depth; group += 4) {
        __builtin_prefetch(ahead + group / 4 * kLine, 0, 2);
#pragma GCC unroll 4
        for (int64_t c = group; c < group + 4; ++c) {
            const V* weights = reinterpret_cast<const V*>(panel + c * 2 * W);
            const V first = weights[0], second = weights[1];
#pragma GCC unroll 6
            for (int r = 0; r < R; ++r) {
                const float value = in[r * in_row + c];
                low[r] += value * first;
                high[r] += value * second;
            }
        }
    }
#pragma GCC unroll 6
    for (int r = 0; r < R; ++r) {
        *reinterpret_cast<V*>(out + r * out_row) = low[r];
        *reinterpret_cast<V*>(out + r * out_row + W) = high[r];
    }
}

// Reads one tile's row of each plane, and writes the tile's outputs.
template <int W>
ZOOFLEET_INLINE void transform_output(const Params& p, const Tiling& tiling, int64_t tile, const float* row,
                                      int64_t plane, const float* bias, float* output) {
    using V = typename Lanes<W>::Vector;
    const int64_t image = tiling.image(tile), top = tiling.top(tile), left = tiling.left(tile);
    const int64_t rows = std::min<int64_t>(4, ceil_div(p.height - top, p.step));
    const int64_t columns = std::min<int64_t>(4, ceil_div(p.width - left, p.step));
    for (int64_t k = 0; k < p.out_channels; k += W) {
        const bool whole = k + W <= p.out_channels;
        const V offset = *reinterpret_cast<const V*>(bias + k);
        V m[kPlanes];
        for (int i = 0; i < kPlanes; ++i) m[i] = *reinterpret_cast<const V*>(row + i * plane + k);
        for (int x = 0; x < 6; ++x) transform_output_line(m + x, 6);
        for (int64_t y = 0; y < rows; ++y) {
            transform_output_line(m + 6 * y, 1);
            float* line = output + ((image * p.height + top + y * p.step) * p.width + left) * p.out_channels;
            for (int64_t x = 0; x < columns; ++x) {
                V value = m[6 * y + x] + offset;
                if (p.relu) value = value < V{} ? V{} : value;  // NaN stays, as in torch
                float* pixel = line + x * p.step * p.out_channels + k;
                if (whole) {
                    *reinterpret_cast<V*>(pixel) = value;
                } else {
                    std::memcpy(pixel, &value, (p.out_channels - k) * sizeof(float));
                }
            }
        }
    }
}

// `transform_input` of a 1x1 convolution.
ZOOFLEET_INLINE void copy_input(const Params& p, const Tiling& tiling, int64_t tile, const float* input,
                                float* row) {
    const int64_t y = tile / tiling.columns % tiling.rows * p.step, x = tile % tiling.columns * p.step;
    const float* pixel = input + ((tiling.image(tile) * p.height + y) * p.width + x) * p.in_channels;
    std::fill(std::copy_n(pixel, p.in_channels, row), row + round_up(p.in_channels, 4), 0.0f);
}

// `transform_output` of a 1x1 convolution.
ZOOFLEET_INLINE void copy_output(const Params& p, const float* __restrict row, const float* __restrict bias,
                                 float* __restrict pixel) {
    const float least = p.relu ? 0.0f : -std::numeric_limits<float>::infinity();
    for (int64_t k = 0; k < p.out_channels; ++k) pixel[k] = std::max(row[k] + bias[k], least);  // NaN stays
}

// The packed weights: planes of panels (depth, 2 W), then the bias. Channels are padded with zeros.
struct Packing {
    explicit Packing(const Params& p)
        : planes(p.kernel_size == 1 ? 1 : kPlanes),
          panel(2 * p.lanes),
          depth(round_up(p.in_channels, 4)),
          outputs(round_up(p.out_channels, panel)) {}
    int64_t bias() const { return planes * outputs * depth; }
    // With one more panel, which is only prefetched.
    int64_t size() const { return bias() + outputs + panel * depth; }
    int64_t planes, panel, depth, outputs;
};

struct Share {
    const Params& p;
    const float *input, *packed;
    int64_t begin, end;  // tiles
    float* output;
};

struct AlignedDelete {
    void operator()(float* floats) const { ::operator delete[](floats, std::align_val_t{4 * kLine}); }
};

template <int W>
ZOOFLEET_INLINE void convolve(const Share& share) {
    const Params& p = share.p;
    const Tiling tiling(p);
    const Packing packing(p);
    const int64_t count = share.end - share.begin;
    const int64_t block = round_up(ceil_div(count, ceil_div(count, kBlock)), kRows);
    // The extra line keeps rows and planes out of each other's cache sets.
    const int64_t in_row = round_up(p.in_channels, kLine) + kLine, in_plane = block * in_row + kLine;
    const int64_t out_row = round_up(packing.outputs, kLine) + kLine, out_plane = block * out_row + kLine;
    const std::unique_ptr<float[], AlignedDelete> scratch(
        new (std::align_val_t{4 * kLine}) float[packing.planes * (in_plane + out_plane)]);
    float *const ins = scratch.get(), *const outs = ins + packing.planes * in_plane;
    const float* bias = share.packed + packing.bias();
    const int64_t panel_size = packing.panel * packing.depth, prefetched = packing.depth / 4 * kLine;

    for (int64_t first = share.begin; first < share.end; first += block) {
        const int64_t tiles = std::min(block, share.end - first);
        for (int64_t t = 0; t < tiles; ++t) {
            if (p.kernel_size == 1) {
                copy_input(p, tiling, first + t, share.input, ins + t * in_row);
            } else {
                transform_input<W>(p, tiling, first + t, share.input, in_plane, ins + t * in_row);
            }
        }
        const float* panel = share.packed;
        for (int64_t i = 0; i < packing.planes; ++i) {
            for (int64_t k = 0; k < packing.outputs; k += packing.panel, panel += panel_size) {
                for (int64_t t = 0; t < tiles; t += kRows) {
                    const float* in = ins + i * in_plane + t * in_row;
                    float* out = outs + i * out_plane + t * out_row + k;
                    const float* ahead =
                        panel + panel_size + std::min(t / kRows * prefetched, panel_size - prefetched);
                    const int64_t depth = packing.depth;
                    switch (tiles - t) {
                        case 1:
                            multiply<W, 1>(in, in_row, panel, depth, ahead, out, out_row);
                            break;
                        case 2:
                            multiply<W, 2>(in, in_row, panel, depth, ahead, out, out_row);
                            break;
                        case 3:
                            multiply<W, 3>(in, in_row, panel, depth, ahead, out, out_row);
                            break;
                        case 4:
                            multiply<W, 4>(in, in_row, panel, depth, ahead, out, out_row);
                            break;
                        case 5:
                            multiply<W, 5>(in, in_row, panel, depth, ahead, out, out_row);
                            break;
                        default:
                            multiply<W, kRows>(in, in_row, panel, depth, ahead, out, out_row);
                    }
                }
            }
        }
        for (int64_t t = 0; t < tiles; ++t) {
            if (p.kernel_size == 1) {
                copy_output(p, outs + t * out_row, bias, share.output + (first + t) * p.out_channels);
            } else {
                transform_output<W>(p, tiling, first + t, outs + t * out_row, out_plane, bias, share.output);
            }
        }
    }
}

#ifdef __x86_64__
__attribute__((target("avx512f,avx2,fma"))) void convolve_avx512(const Share& share) { convolve<16>(share); }
__attribute__((target("avx2,fma"))) void convolve_avx2(const Share& share) { convolve<8>(share); }
#endif

void convolve_share(const Share& share) {
    const int32_t lanes = share.p.lanes;
#ifdef __x86_64__
    if (lanes > 4 && lanes <= zoofleet_winograd_lanes()) {
        return lanes == 16 ? convolve_avx512(share) : convolve_avx2(share);
    }
#endif
    if (lanes == 4) return convolve<4>(share);  // NEON or SSE
    return lanes == 8 ? convolve<8>(share) : convolve<16>(share);
}

// G g for three values that are `stride` apart; six results with the same stride.
void transform_weight_line(const double* g, int stride, double* out) {
    constexpr double points[] = {0, kA, -kA, kB, -kB};
    for (int i = 0; i < 5; ++i) {
        double scale = 1;
        for (int j = 0; j < 5; ++j) scale *= i == j ? 1 : points[i] - points[j];
        out[i * stride] = (g[0] + points[i] * (g[stride] + points[i] * g[2 * stride])) * (1 / scale);
    }
    out[5 * stride] = g[2 * stride];
}

void pack(const Params& p, const float* weight, const float* bias, float* packed) {
    const Packing packing(p);
    std::fill_n(packed, packing.size(), 0.0f);
    for (int64_t first = 0; first < p.out_channels; first += packing.panel) {
        for (int64_t c = 0; c < p.in_channels; ++c) {
            for (int64_t k = first; k < std::min(first + packing.panel, p.out_channels); ++k) {
                float* place = packed + first * packing.depth + c * packing.panel + k - first;
                if (p.kernel_size == 1) {
                    *place = weight[k * p.in_channels + c];
                    continue;
                }
                double g[9], half[18], whole[kPlanes];  // (3, 3), (6, 3), (6, 6)
                std::copy_n(weight + (k * p.in_channels + c) * 9, 9, g);
                for (int x = 0; x < 3; ++x) transform_weight_line(g + x, 3, half + x);
                for (int y = 0; y < 6; ++y) transform_weight_line(half + 3 * y, 1, whole + 6 * y);
                for (int i = 0; i < kPlanes; ++i)
                    place[i * packing.outputs * packing.depth] = float(whole[i]);
            }
        }
    }
    if (bias) std::copy_n(bias, p.out_channels, packed + packing.bias());
}

bool has_valid_weights(const Params& p) {
    return p.in_channels > 0 && p.out_channels > 0 && (p.kernel_size == 1 || p.kernel_size == 3) &&
           (p.lanes == 4 || p.lanes == 8 || p.lanes == 16);
}

}  // namespace
}  // namespace zoofleet

int32_t zoofleet_winograd_lanes(void) {
#ifdef __x86_64__
    if (__builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma")) {
        return __builtin_cpu_supports("avx512f") ? 16 : 8;
    }
#endif
    return 4;
}

int64_t zoofleet_winograd_packed_size(const zoofleet_winograd_params* params) {
    return zoofleet::has_valid_weights(*params) ? zoofleet::Packing(*params).size() : -1;
}

int32_t zoofleet_winograd_pack(const zoofleet_winograd_params* params, const float* weight, const float* bias,
                               float* packed) {
    if (!zoofleet::has_valid_weights(*params)) return ZOOFLEET_INVALID_ARGUMENT;
    zoofleet::pack(*params, weight, bias, packed);
    return ZOOFLEET_OK;
}

int32_t zoofleet_winograd(const zoofleet_winograd_params* params, const float* input, const float* packed,
                          int32_t threads, float* output) {
    const zoofleet_winograd_params& p = *params;
    if (!zoofleet::has_valid_weights(p) || p.batch < 0 || p.height < 0 || p.width < 0 || p.step < 1) {
        return ZOOFLEET_INVALID_ARGUMENT;
    }
    return zoofleet::guarded([&]() -> int32_t {
        const zoofleet::Tiling tiling(p);
        const int64_t tiles = p.batch * tiling.rows * tiling.columns;
        const int64_t shares = std::min<int64_t>(threads, tiles / (2 * zoofleet::kRows));
        zoofleet::parallel_for(shares, tiles, [&](int64_t begin, int64_t end) {
            if (begin < end) zoofleet::convolve_share({p, input, packed, begin, end, output});
        });
        return ZOOFLEET_OK;
    });
}
