// 3x3 convolution by Winograd's minimal filtering (Lavin and Gray, "Fast Algorithms for Convolutional Neural
// Networks", 2016). A tile of 4x4 outputs takes 36 multiplications with stride 1 and 81 with stride 2,
// instead of 144.
//
// Tiles are taken in blocks. Each block is transformed into that many planes of (tiles, channels), each plane
// is multiplied by its plane of the transformed weights, and the products are transformed back. A dilated
// convolution is an ordinary one on each of dilation^2 interleaved grids.

#include <cstring>
#include <vector>

#include "convolution.h"
#include "winograd_transforms.h"

namespace zoofleet::conv {
namespace {

// Where tiles lie in the output. Along an axis, tile i covers first(i), first(i) + step, and so on.
struct Tiling {
    explicit Tiling(const Params& p)
        : step(p.dilation), rows(along(output_side(p, p.height))), columns(along(output_side(p, p.width))) {}
    int64_t along(int64_t side) const { return side / (4 * step) * step + std::min(side % (4 * step), step); }
    int64_t first(int64_t i) const { return i / step * 4 * step + i % step; }
    int64_t image(int64_t tile) const { return tile / (rows * columns); }
    int64_t top(int64_t tile) const { return first(tile / columns % rows); }
    int64_t left(int64_t tile) const { return first(tile % columns); }
    int64_t step, rows, columns;
};

// Writes one tile's row of each plane; the planes are `plane` floats apart.
template <typename Method>
struct InputTransform {
    static constexpr int kSide = Method::kSide, kPlanes = kSide * kSide;
    const float* pixels[kPlanes];
    int64_t channels, plane;
    int64_t next_tile;  // floats to the pixels of the tile on the right, which are prefetched
    float* row;

    template <int W>
    ZOOFLEET_INLINE void run() const {
        using V = typename Lanes<W>::Vector;
        // Whole cache lines are read and written at once, since a tile's rows often share their cache sets.
        constexpr int64_t kGroup = 32;
        alignas(4 * kLine) float columns[kPlanes][kGroup];
        const int64_t apart = plane;
        for (int64_t first = 0; first < channels; first += kGroup) {
            const int64_t count = std::min(kGroup, channels - first);
            for (int x = 0; x < kSide; ++x) {
                const float* from[kSide];
                for (int y = 0; y < kSide; ++y) from[y] = pixels[kSide * y + x] + first;
                const auto store = [&](V* line, int64_t c) __attribute__((always_inline)) {
                    Method::transform_input(line, 1);
                    for (int y = 0; y < kSide; ++y)
                        *reinterpret_cast<V*>(columns[kSide * y + x] + c) = line[y];
                };
                int64_t c = 0;
                for (; c + W <= count; c += W) {
                    V line[kSide];
                    for (int y = 0; y < kSide; ++y) line[y] = *reinterpret_cast<const V*>(from[y] + c);
                    for (int y = 0; y < kSide; ++y) prefetch(from[y], c + next_tile);
                    store(line, c);
                }
                if (c < count) {
                    V line[kSide] = {};
                    for (int y = 0; y < kSide; ++y)
                        std::memcpy(&line[y], from[y] + c, (count - c) * sizeof(float));
                    store(line, c);
                }
            }
            for (int y = 0; y < kSide; ++y) {
                float* const to = row + kSide * y * apart + first;
                for (int64_t c = 0; c < count; c += W) {
                    V line[kSide];
                    for (int x = 0; x < kSide; ++x)
                        line[x] = *reinterpret_cast<const V*>(columns[kSide * y + x] + c);
                    Method::transform_input(line, 1);
                    for (int x = 0; x < kSide; ++x) *reinterpret_cast<V*>(to + x * apart + c) = line[x];
                }
            }
        }
    }
};

// Reads one tile's row of each plane, and writes the tile's outputs.
template <typename Method>
struct OutputTransform {
    static constexpr int kSide = Method::kSide;
    const Params& p;
    Target pixels[16];  // null outside the image
    const float *row, *bias;
    int64_t plane;

    template <int W>
    ZOOFLEET_INLINE void run() const {
        using V = typename Lanes<W>::Vector;
        constexpr int64_t kGroup = 64;
        alignas(4 * kLine) float sums[16][kGroup];
        const int64_t apart = plane;
        for (int64_t first = 0; first < p.out_channels; first += kGroup) {
            const int64_t count = std::min(kGroup, p.out_channels - first);
            for (int64_t k = 0; k < count; k += W) {
                const float* from = row + first + k;
                V m[4][kSide];
                for (int x = 0; x < kSide; ++x) {
                    V line[kSide];
                    for (int y = 0; y < kSide; ++y)
                        line[y] = *reinterpret_cast<const V*>(from + (kSide * y + x) * apart);
                    Method::transform_output(line);
                    for (int y = 0; y < 4; ++y) m[y][x] = line[y];
                }
                for (int y = 0; y < 4; ++y) {
                    Method::transform_output(m[y]);
                    for (int x = 0; x < 4; ++x) *reinterpret_cast<V*>(sums[4 * y + x] + k) = m[y][x];
                }
            }
#pragma GCC unroll 1
            for (int i = 0; i < 16; ++i) {
                if (!pixels[i].output) continue;
                for (int64_t k = first; k < first + count; k += kLine)
                    prefetch(pixels[i].output, k + 4 * p.output_pitch);  // the tile on the right
                finish<W>(p, sums[i], bias + first, count, pixels[i].moved(first, first));
            }
        }
    }
};

constexpr int64_t kPackGroup = 8;  // output channels that are packed at once; divides every panel
typedef double Doubles __attribute__((vector_size(8 * kPackGroup)));

template <typename Method>
void pack(const Params& p, const float* weight, float* packed) {
    const Packing packing(p);
    // One panel of each plane. Writing to the planes directly would thrash the cache: they share its sets.
    const int64_t size = packing.depth * packing.panel, apart = size + kLine;
    std::vector<float> panels(kWeightPlanes * apart);
    for (int64_t first = 0; first < packing.outputs; first += packing.panel) {
        for (int64_t c = 0; c < p.in_channels; ++c) {
            for (int64_t k = 0; k < packing.panel; k += kPackGroup) {
                Doubles g[9] = {}, half[18], whole[kWeightPlanes];  // (3, 3), (6, 3), (6, 6)
                for (int64_t j = 0; j < std::min(kPackGroup, p.out_channels - first - k); ++j) {
                    for (int i = 0; i < 9; ++i)
                        g[i][j] = weight[((first + k + j) * 9 + i) * p.in_channels + c];
                }
                for (int x = 0; x < 3; ++x) Method::transform_weights(g + x, 3, half + x);
                for (int y = 0; y < 6; ++y) Method::transform_weights(half + 3 * y, 1, whole + 6 * y);
                for (int i = 0; i < kWeightPlanes; ++i) {
                    float* to = &panels[i * apart + c * packing.panel + k];
                    for (int j = 0; j < kPackGroup; ++j) to[j] = float(whole[i][j]);
                }
            }
        }
        for (int i = 0; i < kWeightPlanes; ++i) {
            std::copy_n(&panels[i * apart], size, packed + (i * packing.outputs + first) * packing.depth);
        }
    }
}

// Finds the kSide x kSide input pixels of a tile. Those outside the image are `zeros`.
template <int kSide>
void locate_inputs(const Call& call, const Tiling& tiling, int64_t tile, const float* zeros,
                   const float** pixels) {
    const Params p = call.p;  // a copy stays in registers
    const int64_t image = tiling.image(tile), across = p.dilation * p.input_pitch;
    const int64_t top = tiling.top(tile) * p.stride - p.padding;
    const int64_t left = tiling.left(tile) * p.stride - p.padding;
    const bool is_between_edges = left >= 0 && left + (kSide - 1) * p.dilation < p.width;
    for (int i = 0; i < kSide; ++i, pixels += kSide) {
        const int64_t y = top + i * p.dilation;
        const int64_t start = ((image * p.height + y) * p.width + left) * p.input_pitch;
        if (y < 0 || y >= p.height) {
            std::fill_n(pixels, kSide, zeros);
        } else if (is_between_edges) {
            for (int j = 0; j < kSide; ++j) pixels[j] = call.input + start + j * across;
        } else {
            for (int j = 0; j < kSide; ++j) {
                const int64_t x = left + j * p.dilation;
                pixels[j] = x >= 0 && x < p.width ? call.input + (start + j * across) : zeros;
            }
        }
    }
}

// The plane of the weights that multiplies a plane of the inputs.
template <typename Method>
constexpr int64_t weight_plane(int64_t i) {
    return 6 * std::min<int64_t>(i / Method::kSide, 5) + std::min<int64_t>(i % Method::kSide, 5);
}

template <typename Method>
void convolve(const Call& call, int64_t first_tile, int64_t end_tile) {
    constexpr int kSide = Method::kSide, kPlanes = kSide * kSide;
    const Params& p = call.p;
    const Tiling tiling(p);
    const Packing packing(p);
    const int64_t height = output_side(p, p.height), width = output_side(p, p.width);
    // Larger weights are worth sharing among more tiles, although the block then leaves the L2 cache.
    const int64_t most = std::clamp<int64_t>(packing.depth * packing.outputs / 512, 24, 96);
    const int64_t block = block_size(end_tile - first_tile, most);
    // The extra line keeps rows and planes out of each other's cache sets.
    const int64_t in_row = round_up(p.in_channels, kLine) + kLine;
    const int64_t out_row = round_up(packing.outputs, kLine) + kLine;
    const int64_t plane = (block * std::max(in_row, out_row)) | kLine;
    // Each plane's product replaces the previous plane's input, which is still in the cache.
    const auto scratch = allocate((kPlanes + 1) * plane);
    float *const outs = scratch.get(), *const ins = outs + plane;
    const std::vector<float> zeros(p.in_channels);
    std::vector<const float*> rows(block);

    for (int64_t first = first_tile; first < end_tile; first += block) {
        const int64_t tiles = std::min(block, end_tile - first);
        for (int64_t t = 0; t < block; ++t) rows[t] = ins + std::min(t, tiles - 1) * in_row;
        for (int64_t t = 0; t < tiles; ++t) {
            InputTransform<Method> step;
            locate_inputs<kSide>(call, tiling, first + t, zeros.data(), step.pixels);
            step.channels = p.in_channels, step.plane = plane, step.row = ins + t * in_row;
            step.next_tile = 4 * p.stride * p.input_pitch;
            run(p.lanes, step);
        }
        // Each product prefetches the next weights and a part of the next plane.
        const int64_t parts = packing.outputs / packing.panel * ceil_div(packing.depth, kDepth);
        const int64_t part = ceil_div(tiles * in_row, parts), plane_size = packing.outputs * packing.depth;
        for (int64_t i = 0; i < kPlanes; ++i) {
            const float* weights = call.packed + weight_plane<Method>(i) * plane_size;
            const float* const last = weights + plane_size;
            const float* const following = call.packed + weight_plane<Method>(i + 1) * plane_size;
            int64_t next = (i + 1) * plane;
            for (int64_t k = 0; k < packing.outputs; k += packing.panel) {
                for (int64_t c = 0; c < packing.depth; c += kDepth, next += part) {
                    const int64_t depth = std::min(kDepth, packing.depth - c);
                    const int64_t size = depth * packing.panel;
                    multiply(p, {rows.data(), block, i * plane + c, tiles, 1, depth, weights, packing.panel,
                                 outs + i * plane + k, out_row, c > 0,
                                 Ahead(weights + size < last ? weights + size : following, 0, size),
                                 Ahead(ins, next, part)});
                    weights += size;
                }
            }
        }
        for (int64_t t = 0; t < tiles; ++t) {
            const int64_t image = tiling.image(first + t);
            const int64_t top = tiling.top(first + t), left = tiling.left(first + t);
            OutputTransform<Method> step{p, {}, outs + t * out_row, call.packed + packing.bias(), plane};
            for (int i = 0; i < 16; ++i) {
                const int64_t y = top + i / 4 * p.dilation, x = left + i % 4 * p.dilation;
                const int64_t pixel = (image * height + y) * width + x;
                if (y < height && x < width) step.pixels[i] = call.target(pixel);
            }
            run(p.lanes, step);
        }
    }
}

}  // namespace

int64_t winograd_tiles(const Params& p) {
    const Tiling tiling(p);
    return p.batch * tiling.rows * tiling.columns;
}

void winograd_pack(const Params& p, const float* weight, float* packed) {
    (p.stride == 1 ? pack<StrideOne> : pack<StrideTwo>)(p, weight, packed);
}

void winograd(const Call& call, int64_t first_tile, int64_t end_tile) {
    (call.p.stride == 1 ? convolve<StrideOne> : convolve<StrideTwo>)(call, first_tile, end_tile);
}

}  // namespace zoofleet::conv
