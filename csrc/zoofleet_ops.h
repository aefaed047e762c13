// The plain C ABI of libzoofleet_ops: kernels for the CPU, and the launching of those for CUDA, which are
// apart from it as code for the device.
//
// Arrays are dense and row-major, owned by the caller, and live on the host for the CPU functions and on the
// current CUDA device for the `_cuda` ones. Boxes are (x1, y1, x2, y2). `dtype` is a zoofleet_dtype and holds
// for every floating array of a call. CPU functions run on at most `threads` threads, which end before the
// call returns. CUDA functions only enqueue work on `stream`, a cudaStream_t. Every function but the queries
// returns a zoofleet_status; outputs are undefined unless that is ZOOFLEET_OK. No exception crosses this
// boundary.

#ifndef ZOOFLEET_OPS_H_
#define ZOOFLEET_OPS_H_

#include <stddef.h>
#include <stdint.h>

// Raised with every change of a function below, so that a stale library is refused instead of called with
// the wrong arguments. A library that lacks a function is refused too.
#define ZOOFLEET_OPS_ABI 13

#ifdef __CUDACC_RTC__
#define ZOOFLEET_API
#else
#define ZOOFLEET_API __attribute__((visibility("default")))
#endif

#ifdef __cplusplus
extern "C" {
#endif

typedef enum { ZOOFLEET_FLOAT32 = 0, ZOOFLEET_FLOAT64 = 1 } zoofleet_dtype;

typedef enum {
    ZOOFLEET_OK = 0,
    ZOOFLEET_INVALID_ARGUMENT = 1,  // a negative size, an unknown dtype, a threshold that is negative or NaN
    ZOOFLEET_INVALID_BATCH_INDEX = 2,  // rois[k][0] is not the index of an image
    ZOOFLEET_OUT_OF_MEMORY = 3,
    ZOOFLEET_INTERNAL = 4,
    ZOOFLEET_CUDA_ERROR = 1000  // plus the CUresult
} zoofleet_status;

// One axis-aligned region pooling, the same for every direction and device.
typedef struct {
    int64_t batch, channels, height, width;  // of the feature map (batch, channels, height, width)
    int64_t rois;                            // rows of rois (rois, 5): batch index, x1, y1, x2, y2
    int64_t pooled_height, pooled_width;
    double spatial_scale;    // from box to feature coordinates
    int64_t sampling_ratio;  // samples per bin and axis; <= 0: ceil(box size / pooled size)
    int32_t aligned;         // 1: shift by half a pixel and leave boxes below one pixel as they are
    int32_t dtype;
} zoofleet_roi_align_params;

// One lookup of the correlations between two feature maps, (batch, height, width, channels) and (batch,
// height2, width2, channels).
typedef struct {
    int64_t batch, channels, height, width, height2, width2;
    int64_t radius;  // 0 to 8
    int32_t dtype;
} zoofleet_correlation_params;

// One resizing of an image (height, width, 3).
typedef struct {
    int64_t height, width, out_height, out_width;
    int64_t row_taps, column_taps;  // at most height and width
    int64_t value_bytes;            // of a value of the output: 2 or 4
} zoofleet_resize_params;

// For each output row, the row_taps rows of the image from row_firsts (out_height) on with their weights
// (out_height, row_taps), as multiples of 2^-22; columns likewise. A window lies within the image, and the
// magnitudes of its weights add up to less than 2.
typedef struct {
    const int32_t *row_firsts, *row_weights, *column_firsts, *column_weights;
} zoofleet_resize_taps;

// One axis of a resizing: `full` pixels become `out`, of which `count` from `start` on are wanted. Those
// outside of [0, out) are black.
typedef struct {
    int64_t full, out, start, count;
    int32_t bicubic;  // 0: bilinear
} zoofleet_resize_axis;

// One bilinear resizing of an image (height, width, 3). The strides are in bytes, and may be negative.
typedef struct {
    int64_t height, width, row_stride, column_stride, out_height, out_width;
} zoofleet_bilinear_params;

// The stored size and the EXIF orientation, 1 to 8, of a JPEG file.
typedef struct {
    int64_t height, width, orientation;
} zoofleet_jpeg_header;

enum zoofleet_filter { ZOOFLEET_BILINEAR = 0, ZOOFLEET_BICUBIC = 1, ZOOFLEET_BILINEAR_OPENCV = 2 };

// One image (source_height, source_width, 3) that becomes an input (height, width, 3).
typedef struct {
    int64_t source, target;  // byte offsets of the image and of the input
    int64_t source_height, source_width, orientation;
    int64_t resized_height, resized_width;  // of the upright image
    int64_t top, left;                      // where that begins in the input; negative for a crop
    int64_t height, width;
    int64_t filter;  // a zoofleet_filter
    int64_t fill;    // the level of the padding
} zoofleet_resize_job;

// The masks of a batch whose prototypes are (images, channels, height, width).
typedef struct {
    int64_t masks, images, channels, height, width;
} zoofleet_prototype_params;

// An 8-bit 4:2:0 frame of even size: the planes Y, U and V without padding, and FFmpeg's 16-bit coefficients.
typedef struct {
    const uint8_t* planes;
    int16_t y_offset, y_factor, v_to_red, u_to_green, v_to_green, u_to_blue;
} zoofleet_yuv_image;

// One labelling of pixels by logits (channels, height, width), or (height, width, channels) where
// interleaved.
typedef struct {
    int64_t channels, height, width, out_height, out_width;  // channels: 1 to 256
    int32_t interleaved;
} zoofleet_argmax_params;

// For each output row, the row of logits above it (out_height), and the weight in [0, 1] of the next one; for
// each output column, the column left of it (out_width), and the weights of that and of the next one. There
// is no next one after the last, which then stands for it.
typedef struct {
    const int32_t* aboves;
    const float* row_weights;
    const int32_t* lefts;
    const float *left_weights, *right_weights;
} zoofleet_argmax_taps;

// One pasting of masks (masks, side, side), float32, into an image.
typedef struct {
    int64_t masks, side, height, width;
    double threshold;
} zoofleet_paste_params;

typedef enum {
    ZOOFLEET_IDENTITY = 0,
    ZOOFLEET_RELU = 1,
    ZOOFLEET_RELU6 = 2,
    ZOOFLEET_HARDSWISH = 3,
    ZOOFLEET_SILU = 4,
    ZOOFLEET_SIGMOID = 5,
} zoofleet_activation;

// When a convolution adds its residual.
typedef enum {
    ZOOFLEET_NO_RESIDUAL = 0,
    ZOOFLEET_BEFORE_ACTIVATION = 1,
    ZOOFLEET_AFTER_ACTIVATION = 2,
} zoofleet_residual;

// One square convolution in float32, padded with zeros. `groups` is 1, or equal to both numbers of channels.
// With one group, a dilation above 1 needs a 3x3 kernel, stride 1 and a padding equal to the dilation.
typedef struct {
    int64_t in_channels, out_channels, kernel_size, stride, padding, dilation, groups;
    int32_t lanes;  // floats in a vector: 4, 8 or 16
    // Of the remaining fields, packed weights depend only on `is_direct`.
    int32_t activation;            // a zoofleet_activation
    int32_t residual;              // a zoofleet_residual
    int32_t pool;                  // 1: a 3x3 max pooling with stride 2 and padding 1 follows the activation;
                                   // needs one group, a stride above 1, fewer than 32 input channels and
                                   // no residual
    int64_t batch, height, width;  // of the input, which must be large enough for one output
    // Floats from one pixel to the next. A pitch above the number of channels selects some channels of a
    // wider tensor, so that concatenations and splits need no copies.
    int64_t input_pitch, output_pitch, residual_pitch;
    int64_t is_direct;  // 1: avoid Winograd's method, which rounds more, unless the convolution is dilated
} zoofleet_conv_params;

// The arguments of one call of zoofleet_conv.
typedef struct {
    zoofleet_conv_params params;
    const float *input, *packed, *residual;
    float* output;
} zoofleet_conv_step;

// Returns the ZOOFLEET_OPS_ABI that the library was built with. The CUDA kernels have a symbol that ends in
// it.
ZOOFLEET_API int32_t zoofleet_ops_abi(void);

// Greedy non-maximum suppression.
//
// boxes (count, 4); order (count): box indices, best first; labels (count) by box index, or NULL: only boxes
// of equal label suppress each other. A box goes when its IoU with a better box that stays is above
// iou_threshold (>= 0). An IoU that is NaN (a NaN coordinate, two empty boxes, two infinite ones) is above
// nothing. keep (count) receives the indices of the boxes that stay, best first, and *kept their number.
ZOOFLEET_API int32_t zoofleet_nms(const void* boxes, const int64_t* order, const int64_t* labels,
                                  int64_t count, double iou_threshold, int32_t dtype, int32_t threads,
                                  int64_t* keep, int64_t* kept);

// Average of bilinear samples in each bin: output (rois, channels, pooled_height, pooled_width).
//
// Samples farther than one pixel outside the feature map count as 0, as does every sample of a box that is
// not finite.
ZOOFLEET_API int32_t zoofleet_roi_align(const zoofleet_roi_align_params* params, const void* input,
                                        const void* rois, int32_t threads, void* output);

// Adds the gradient by grad_output (shaped as the output above) to grad_input (batch, channels, height,
// width). The sum is in one order whatever the number of threads.
ZOOFLEET_API int32_t zoofleet_roi_align_backward(const zoofleet_roi_align_params* params,
                                                 const void* grad_output, const void* rois, int32_t threads,
                                                 void* grad_input);

// Returns the fastest `lanes` on this CPU. The others work too.
ZOOFLEET_API int32_t zoofleet_conv_lanes(void);

// Returns the number of floats in packed weights, or -1 if the convolution is not supported.
ZOOFLEET_API int64_t zoofleet_conv_packed_size(const zoofleet_conv_params* params);

// Packs weight (out_channels, kernel_size, kernel_size, in_channels / groups) and bias (out_channels), which
// may be NULL.
ZOOFLEET_API int32_t zoofleet_conv_pack(const zoofleet_conv_params* params, const float* weight,
                                        const float* bias, float* packed);

// Convolves input (batch, height, width, in_channels) into output (batch, rows, columns, out_channels), which
// must share no value. residual has the output's shape and may be the output itself; NULL if there is none.
// The result does not depend on the number of threads or on the other images of the batch.
ZOOFLEET_API int32_t zoofleet_conv(const zoofleet_conv_params* params, const float* input,
                                   const float* packed, const float* residual, int32_t threads,
                                   float* output);

// Runs `count` convolutions in order, and stops at the first that fails. A caller in Python thus releases its
// lock once instead of once per layer.
ZOOFLEET_API int32_t zoofleet_conv_steps(const zoofleet_conv_step* steps, int64_t count, int32_t threads);

// Max pooling of input (batch, height, width, in_channels), with a dilation of 1 and a padding of at most
// half the kernel's size. It reads only the input's shape, the window, `lanes` and two pitches of `params`.
ZOOFLEET_API int32_t zoofleet_max_pool(const zoofleet_conv_params* params, const float* input, float* output);

// The next four functions write COCO's compressed run lengths (`counts` of pycocotools) of several masks, one
// after the other: those of mask i are counts[offsets[i]] to counts[offsets[i + 1]]. `capacity` is the size
// of counts in bytes. Where the last of the offsets is above it, nothing is written to counts, and the call
// is to be repeated with a capacity of so many bytes.

// Run lengths of where masks over boxes are above the threshold, in the image.
//
// masks (masks, side, side), float32; extents (masks, 4): the first column, first row, last column and last
// row of the image over which a mask with one zero on either side is stretched bilinearly. Positions are
// computed in float32; each of the two interpolations, rows first, is rounded to float32 once. A mask with a
// value that is not finite is empty.
ZOOFLEET_API int32_t zoofleet_paste_masks_to_rle(const zoofleet_paste_params* params, const float* masks,
                                                 const int64_t* extents, int32_t threads, uint8_t* counts,
                                                 int64_t capacity, int64_t* offsets);

// The same at the threshold 0.5, for masks (count, side, side) over boxes (count, 4) in images of different
// heights and widths, sizes (count, 2). areas (count) gets the number of pixels of each mask.
ZOOFLEET_API int32_t zoofleet_paste_batch_to_rle(int64_t count, int64_t side, const float* masks,
                                                 const float* boxes, const int64_t* sizes, int64_t* areas,
                                                 int32_t threads, uint8_t* counts, int64_t capacity,
                                                 int64_t* offsets);

// Run lengths and areas (masks) of where weighted sums of prototypes are positive within boxes.
//
// sizes (images, 2): height and width; edges (images, 4): the box, in cells, that is stretched bilinearly
// over the image. images (masks): the image of each mask; coefficients (masks, channels); boxes (masks, 4),
// in pixels and not NaN.
ZOOFLEET_API int32_t zoofleet_prototype_masks_to_rle(const zoofleet_prototype_params* params,
                                                     const float* prototypes, const int64_t* sizes,
                                                     const double* edges, const int64_t* images,
                                                     const float* coefficients, const float* boxes,
                                                     int64_t* areas, int32_t threads, uint8_t* counts,
                                                     int64_t capacity, int64_t* offsets);

// Run lengths of `count` masks whose runs, of zeros and ones in turn and beginning with zeros, are given by
// where they end: ends holds runs[0] positions of the first mask, then runs[1] of the second, and so on. The
// last of a mask is its number of pixels.
ZOOFLEET_API int32_t zoofleet_compress_runs(const int64_t* ends, const int64_t* runs, int64_t count,
                                            int32_t threads, uint8_t* counts, int64_t capacity,
                                            int64_t* offsets);

// Resizes an image of bytes and looks the result up: output (3, out_height, out_width) holds values of table
// (3, 256). Rows are narrowed first; each of the two sums is rounded to the nearest byte.
ZOOFLEET_API int32_t zoofleet_resize_normalize(const zoofleet_resize_params* params,
                                               const zoofleet_resize_taps* taps, const uint8_t* image,
                                               const void* table, int32_t threads, void* output);

// Returns the number of taps of an axis. Unless firsts is NULL, also writes firsts (count) and weights
// (count, taps) as zoofleet_resize_taps has them, with the arithmetic of Pillow.
ZOOFLEET_API int64_t zoofleet_resize_axis_taps(const zoofleet_resize_axis* axis, int32_t* firsts,
                                               int32_t* weights);

// Resizes like zoofleet_resize_normalize, in the calling thread, into bytes (rows.count, columns.count, 3).
// The strides are in bytes, and may be negative.
ZOOFLEET_API int32_t zoofleet_resize_bytes(const zoofleet_resize_axis* rows,
                                           const zoofleet_resize_axis* columns, const uint8_t* image,
                                           int64_t row_stride, int64_t column_stride, uint8_t* output);

// Resizes image / 255 like torch's `interpolate` without antialiasing: output (3, out_height, out_width).
ZOOFLEET_API int32_t zoofleet_bilinear_torch(const zoofleet_bilinear_params* params, const uint8_t* image,
                                             float* output);

// Resizes like OpenCV's `resize`, to the bit: output (out_height, out_width, 3).
ZOOFLEET_API int32_t zoofleet_bilinear_opencv(const zoofleet_bilinear_params* params, const uint8_t* image,
                                              uint8_t* output);

// Converts a frame to RGB and resizes it: into `floats` like the first of these two, or if that is null, into
// `bytes` like the second. The strides are not used.
ZOOFLEET_API int32_t zoofleet_bilinear_yuv(const zoofleet_bilinear_params* params,
                                           const zoofleet_yuv_image* image, float* floats, uint8_t* bytes);

// Compresses label maps to zlib streams of their unfiltered PNG scanlines. data, capacity and offsets are
// used as for run lengths.
//
// maps (count) are contiguous, and sizes (count, 2) has their heights and widths. pixel_counts (count, 256)
// gets the pixels of each label, and class_counts (count) the highest label plus 1.
ZOOFLEET_API int32_t zoofleet_compress_label_maps(const uint8_t* const* maps, const int64_t* sizes,
                                                  int64_t count, int64_t* pixel_counts, int64_t* class_counts,
                                                  uint8_t* data, int64_t capacity, int64_t* offsets);

// Interleaves a flow (2, height, width) into values (height, width, 2), and writes their lengths to speeds
// (height, width). The values are floats, or the nearest finite halves. The strides are in floats.
ZOOFLEET_API int32_t zoofleet_encode_flow(const float* flow, int64_t height, int64_t width,
                                          int64_t plane_stride, int64_t row_stride, int32_t as_halves,
                                          void* values, float* speeds);

// Reads the headers of `count` untrusted files. A file that is not an ordinary JPEG gets the height 0.
ZOOFLEET_API void zoofleet_jpeg_headers(const char* const* files, const int64_t* sizes, int64_t count,
                                        zoofleet_jpeg_header* headers);

// Runs `count` jobs with the results of `zoofleet_resize_bytes` or `zoofleet_bilinear_opencv`.
ZOOFLEET_API int32_t zoofleet_resize_batch(const zoofleet_resize_job* jobs, int64_t count,
                                           const uint8_t* images, int64_t image_bytes, uint8_t* output,
                                           int64_t output_bytes);

// Looks `count` images (pixels, 3) up in table (3, 256): output (count, 3, pixels), or (count, pixels, 3)
// where interleaved. Where reversed, the output has the channels in the opposite order.
ZOOFLEET_API void zoofleet_look_up(const uint8_t* const* images, int64_t count, int64_t pixels,
                                   const float* table, int32_t interleaved, int32_t reversed, float* output);

// The channel with the highest logit at each pixel: output (out_height, out_width). Of equal channels the
// first one counts, and NaN is the highest. Rows are mixed first: above + weight * (below - above), or below
// - (1 - weight) * (below - above) from a weight of 0.5 on; then columns: left_weight * left + right_weight *
// right. The product that is written first is not rounded before the sum.
ZOOFLEET_API int32_t zoofleet_upsampled_argmax(const zoofleet_argmax_params* params,
                                               const zoofleet_argmax_taps* taps, const float* logits,
                                               int32_t threads, uint8_t* output);

// For each vector of features1, its dot products with those of features2 around a position: output (batch,
// samples * samples, height, width), with samples = 2 * radius + 1 offsets from -radius to radius each way,
// the one along x slower. coords (batch, 2, height, width): x, then y. Products are mixed bilinearly; outside
// features2 they count as 0, as does everything around a position that is not finite.
ZOOFLEET_API int32_t zoofleet_correlation_lookup(const zoofleet_correlation_params* params,
                                                 const void* features1, const void* features2,
                                                 const void* coords, int32_t threads, void* output);

// The gradients by grad_output (shaped as the output above) of features1 and coords; that of features2 is
// added to grad2. The sums are in one order whatever the number of threads.
ZOOFLEET_API int32_t zoofleet_correlation_lookup_backward(const zoofleet_correlation_params* params,
                                                          const void* grad_output, const void* features1,
                                                          const void* features2, const void* coords,
                                                          int32_t threads, void* grad1, void* grad2,
                                                          void* grad_coords);

// The functions on a CUDA device, whose context must be the thread's current one.

// The device's code, and the functions of the CUDA driver that reach it, with its signatures.
typedef struct {
    int32_t (*get_function)(void** function, void* module, const char* name);  // cuModuleGetFunction
    int32_t (*launch)(void* function, uint32_t grid_x, uint32_t grid_y, uint32_t grid_z, uint32_t block_x,
                      uint32_t block_y, uint32_t block_z, uint32_t shared_bytes, void* stream,
                      void** arguments,
                      void** extra);                                               // cuLaunchKernel
    int32_t (*fill)(uint64_t pointer, uint8_t value, size_t bytes, void* stream);  // cuMemsetD8Async
    void* module;
} zoofleet_cuda;

// Bytes of scratch memory that zoofleet_nms_cuda needs for `count` boxes.
ZOOFLEET_API int64_t zoofleet_nms_cuda_workspace(int64_t count, int32_t dtype);

// As zoofleet_nms; `kept` is on the device too. `workspace` is 256-byte aligned.
ZOOFLEET_API int32_t zoofleet_nms_cuda(const zoofleet_cuda* cuda, const void* boxes, const int64_t* order,
                                       const int64_t* labels, int64_t count, double iou_threshold,
                                       int32_t dtype, void* workspace, int64_t* keep, int64_t* kept,
                                       void* stream);

// As zoofleet_roi_align, but a row with an invalid batch index becomes NaN: refusing it would need to wait
// for the device.
ZOOFLEET_API int32_t zoofleet_roi_align_cuda(const zoofleet_cuda* cuda,
                                             const zoofleet_roi_align_params* params, const void* input,
                                             const void* rois, void* output, void* stream);

// As zoofleet_roi_align_backward, but atomic: the order of the sum, and so its last bits, change from run to
// run. A row with an invalid batch index adds nothing.
ZOOFLEET_API int32_t zoofleet_roi_align_backward_cuda(const zoofleet_cuda* cuda,
                                                      const zoofleet_roi_align_params* params,
                                                      const void* grad_output, const void* rois,
                                                      void* grad_input, void* stream);

// The pixels at which pasted masks change, column by column. With `ends` NULL, changes (masks, width)
// receives how many there are in each column. Otherwise changes holds the sums of those up to and with each
// column, and ends receives the ends of all runs, those of a mask closed by height * width:
// zoofleet_compress_runs takes them.
ZOOFLEET_API int32_t zoofleet_paste_masks_runs_cuda(const zoofleet_cuda* cuda,
                                                    const zoofleet_paste_params* params, const float* masks,
                                                    const int64_t* extents, int64_t* changes, int64_t* ends,
                                                    void* stream);

// As zoofleet_resize_normalize, with the arrays of taps on the device too; workspace (height, out_width, 3).
ZOOFLEET_API int32_t zoofleet_resize_normalize_cuda(const zoofleet_cuda* cuda,
                                                    const zoofleet_resize_params* params,
                                                    const zoofleet_resize_taps* taps, const uint8_t* image,
                                                    const void* table, uint8_t* workspace, void* output,
                                                    void* stream);

// As zoofleet_upsampled_argmax, with the arrays of taps on the device too.
ZOOFLEET_API int32_t zoofleet_upsampled_argmax_cuda(const zoofleet_cuda* cuda,
                                                    const zoofleet_argmax_params* params,
                                                    const zoofleet_argmax_taps* taps, const float* logits,
                                                    uint8_t* output, void* stream);

ZOOFLEET_API int32_t zoofleet_correlation_lookup_cuda(const zoofleet_cuda* cuda,
                                                      const zoofleet_correlation_params* params,
                                                      const void* features1, const void* features2,
                                                      const void* coords, void* output, void* stream);

// As zoofleet_correlation_lookup_backward, but grad2 is added to atomically: its last bits change from run to
// run.
ZOOFLEET_API int32_t zoofleet_correlation_lookup_backward_cuda(const zoofleet_cuda* cuda,
                                                               const zoofleet_correlation_params* params,
                                                               const void* grad_output, const void* features1,
                                                               const void* features2, const void* coords,
                                                               void* grad1, void* grad2, void* grad_coords,
                                                               void* stream);

#ifdef __cplusplus
}
#endif

#endif  // ZOOFLEET_OPS_H_
