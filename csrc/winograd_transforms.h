// The 1D transforms of Winograd convolution. They compute four outputs of a three-weight filter g from
// `kSide` inputs d as `A^T ((G g) * (B^T d))`, where * is elementwise and A, B and G are constant matrices
// (Lavin and Gray, 2016). `kSide` is 6 for convolution stride 1, and 9 for stride 2. For a 2D tile, each
// transform is applied to the columns and then to the rows.
//
// `transform_input` computes B^T d in place, on `kSide` values that are `stride` elements apart.
//
// `transform_weights` computes G g. It reads three weights and writes six, both `stride` elements apart.
// Transformed weight i multiplies transformed input i. With convolution stride 2 there are nine inputs, and
// the last four share the sixth weight.
//
// `transform_output` multiplies the `kSide` elementwise products in `m` by A^T, and writes the four outputs
// to `m[0]` through `m[3]`.

#ifndef ZOOFLEET_WINOGRAD_TRANSFORMS_H_
#define ZOOFLEET_WINOGRAD_TRANSFORMS_H_

#include "convolution.h"

namespace zoofleet::conv {

// Winograd transforms F(4, 3) for stride 1, which compute four outputs of a three-weight filter from six
// inputs.
struct StrideOne {
    static constexpr int kSide = 6;
    // Winograd's transforms are derived by evaluating polynomials at six chosen points, here 0, +-kA, +-kB
    // and infinity. These values give smaller float32 rounding errors than the usual kA = 1 and kB = 2.
    static constexpr float kA = 0.625f, kB = 1.5f;

    template <typename V>
    static ZOOFLEET_INLINE void transform_input(V* d, int stride) {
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

    template <typename V>
    static ZOOFLEET_INLINE void transform_weights(const V* g, int stride, V* out) {
        constexpr double a = kA, b = kB, gap = a * a - b * b;
        const V even_a = g[0] + a * a * g[2 * stride], even_b = g[0] + b * b * g[2 * stride];
        out[0] = g[0] * (1 / (a * a * b * b));
        out[stride] = (even_a + a * g[stride]) * (1 / (2 * a * a * gap));
        out[2 * stride] = (even_a - a * g[stride]) * (1 / (2 * a * a * gap));
        out[3 * stride] = (even_b + b * g[stride]) * (-1 / (2 * b * b * gap));
        out[4 * stride] = (even_b - b * g[stride]) * (-1 / (2 * b * b * gap));
        out[5 * stride] = g[2 * stride];
    }

    template <typename V>
    static ZOOFLEET_INLINE void transform_output(V* m) {
        const V even_a = m[1] + m[2], odd_a = m[1] - m[2], even_b = m[3] + m[4], odd_b = m[3] - m[4];
        m[0] = m[0] + even_a + even_b;
        m[1] = kA * odd_a + kB * odd_b;
        m[2] = kA * kA * even_a + kB * kB * even_b;
        m[3] = kA * kA * kA * odd_a + kB * kB * kB * odd_b + m[5];
    }
};

// Winograd transforms for a convolution with stride 2. They compute four outputs from nine inputs d and three
// weights g: `y[i] = g[0] d[2i] + g[1] d[2i + 1] + g[2] d[2i + 2]`.
//
// The g[0] and g[2] terms form a two-weight, stride-1 convolution of the five even inputs. It is computed
// with Winograd's F(4, 2), using the interpolation points 0, 1, -1, 2 and infinity, in positions 0 to 4 of
// the transformed array. The g[1] terms are plain products with the four odd inputs, which are copied
// unchanged to positions 5 to 8.
struct StrideTwo {
    static constexpr int kSide = 9;

    template <typename V>
    static ZOOFLEET_INLINE void transform_input(V* d, int stride) {
        const V d0 = d[0], d1 = d[2 * stride], d2 = d[4 * stride], d3 = d[6 * stride], d4 = d[8 * stride];
        const V odd[] = {d[stride], d[3 * stride], d[5 * stride], d[7 * stride]};
        const V step = d3 - d1;
        d[0] = step + 2.0f * (d0 - d2);
        d[stride] = step - (d1 + d2);
        d[2 * stride] = step + 3.0f * (d1 - d2);
        d[3 * stride] = step;
        d[4 * stride] = (d4 - d2) - 2.0f * step;
        ZOOFLEET_EACH(i, 4) d[(5 + i) * stride] = odd[i];
    }

    template <typename V>
    static ZOOFLEET_INLINE void transform_weights(const V* g, int stride, V* out) {
        const V first = g[0], last = g[2 * stride];
        out[0] = first * (1.0 / 2);
        out[stride] = (first + last) * (-1.0 / 2);
        out[2 * stride] = (first - last) * (-1.0 / 6);
        out[3 * stride] = (first + 2.0 * last) * (1.0 / 6);
        out[4 * stride] = last;
        out[5 * stride] = g[stride];
    }

    template <typename V>
    static ZOOFLEET_INLINE void transform_output(V* m) {
        const V even = m[1] + m[2], odd = m[1] - m[2], at_two = m[3];
        m[0] = (m[0] + m[5]) + (even + at_two);
        m[1] = (odd + m[6]) + 2.0f * at_two;
        m[2] = (even + m[7]) + 4.0f * at_two;
        m[3] = (odd + m[8]) + (m[4] + 8.0f * at_two);
    }
};

}  // namespace zoofleet::conv

#endif  // ZOOFLEET_WINOGRAD_TRANSFORMS_H_
