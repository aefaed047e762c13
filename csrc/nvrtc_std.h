// NVRTC has no standard library, so this file replaces every standard header that the CUDA sources include.

#ifndef ZOOFLEET_NVRTC_STD_H_
#define ZOOFLEET_NVRTC_STD_H_

typedef signed char int8_t;
typedef short int16_t;
typedef int int32_t;
typedef long long int64_t;
typedef unsigned char uint8_t;
typedef unsigned short uint16_t;
typedef unsigned int uint32_t;
typedef unsigned long long uint64_t;

#define INT32_MAX 2147483647
#define NAN __int_as_float(0x7fffffff)

// NVRTC declares the CUDA math functions only in the global namespace. Make them available in `std` too,
// because code that is shared with the CPU calls them by those names.
namespace std {
using ::ceil;
using ::fabs;
using ::floor;
using ::isfinite;
using ::nextafter;
}  // namespace std

#endif  // ZOOFLEET_NVRTC_STD_H_
