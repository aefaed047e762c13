// Intersection over union (IoU) helpers for non-maximum suppression. The CPU kernel (nms.cpp) and the CUDA
// kernel (nms.cu) share them, so that both suppress exactly the same boxes.

#ifndef ZOOFLEET_IOU_H_
#define ZOOFLEET_IOU_H_

#include <cmath>

#ifdef __CUDACC__
#define ZOOFLEET_HOST_DEVICE __host__ __device__
#else
#define ZOOFLEET_HOST_DEVICE
#endif

namespace zoofleet {

template <typename T>
struct Box {
    T x1, y1, x2, y2;
};

template <typename T>
ZOOFLEET_HOST_DEVICE inline T area(const Box<T>& box) {
    return (box.x2 - box.x1) * (box.y2 - box.y1);
}

// Returns the area of the intersection of two boxes. NaN coordinates need no special handling here: a box
// with a NaN coordinate has a NaN area, so the IoU that the caller computes is NaN whatever this function
// returns.
template <typename T>
ZOOFLEET_HOST_DEVICE inline T intersection(const Box<T>& a, const Box<T>& b) {
    const T x1 = a.x1 < b.x1 ? b.x1 : a.x1;
    const T y1 = a.y1 < b.y1 ? b.y1 : a.y1;
    const T x2 = b.x2 < a.x2 ? b.x2 : a.x2;
    const T y2 = b.y2 < a.y2 ? b.y2 : a.y2;
    const T width = x2 - x1;
    const T height = y2 - y1;
    return (width > T(0) ? width : T(0)) * (height > T(0) ? height : T(0));
}

// Returns the largest value of type `T` that does not exceed `threshold`. For any `iou` of type `T`,
// `iou > round_down<T>(threshold)` is then equivalent to `iou > threshold`, without a conversion to double.
template <typename T>
T round_down(double threshold) {
    T rounded = static_cast<T>(threshold);
    if (static_cast<double>(rounded) > threshold) rounded = std::nextafter(rounded, T(0));
    return rounded;
}

}  // namespace zoofleet

#endif  // ZOOFLEET_IOU_H_
