// Includes all CUDA kernels in one translation unit. This file is compiled in one of three ways: by nvcc at
// build time, by NVRTC at run time, or by the tests as ordinary C++ that runs on the CPU.

#include "correlation.cu"
#include "nms.cu"
#include "paste_masks.cu"
#include "resize.cu"
#include "roi_align.cu"
#include "upsampled_argmax.cu"
#include "zoofleet_ops.h"

// Defines an empty kernel named zoofleet_ops_abi_<version>. The Python loader looks up this name to check
// that the compiled CUDA module has the ABI version that it expects.
#define ZOOFLEET_ABI_SYMBOL(abi) zoofleet_ops_abi_##abi
#define ZOOFLEET_DEFINE_ABI(abi) \
    extern "C" __global__ void ZOOFLEET_ABI_SYMBOL(abi)() {}
ZOOFLEET_DEFINE_ABI(ZOOFLEET_OPS_ABI)
