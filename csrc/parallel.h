// Helpers for threads, instruction sets and errors.

#ifndef ZOOFLEET_PARALLEL_H_
#define ZOOFLEET_PARALLEL_H_

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <new>
#include <vector>

#include "thread_pool.h"
#include "zoofleet_ops.h"

// ZOOFLEET_CLONES compiles a function three times, for AVX-512, AVX2 and baseline x86-64. The best version
// for the CPU is selected when the library is loaded. This needs x86-64 and glibc, so elsewhere the macro is
// empty.
#if defined(__x86_64__) && defined(__GLIBC__)
#define ZOOFLEET_CLONES __attribute__((target_clones("arch=x86-64-v4", "arch=x86-64-v3", "default")))
#else
#define ZOOFLEET_CLONES
#endif
#define ZOOFLEET_INLINE inline __attribute__((always_inline))

namespace zoofleet {

// Splits [0, count) into up to `threads` contiguous ranges and calls body(begin, end) on them in parallel.
// The calling thread runs the first range, and any range that no other thread has started by then.
template <typename Body>
void parallel_for(int64_t threads, int64_t count, const Body& body) {
    const int64_t shares = std::max<int64_t>(1, std::min(threads, count));
    if (shares == 1) return body(int64_t{0}, count);
    std::vector<std::exception_ptr> errors(static_cast<std::size_t>(shares));
    const PoolThread::Task run = [&](int64_t share) noexcept {
        try {
            body(count * share / shares, count * (share + 1) / shares);
        } catch (...) {
            errors[static_cast<std::size_t>(share)] = std::current_exception();
        }
    };
    const std::vector<PoolThread*> others = ThreadPool::borrow(static_cast<std::size_t>(shares - 1));
    int64_t offered = 1;
    for (PoolThread* other : others) other->offer(run, offered++);
    run(0);
    for (int64_t share = offered; share < shares; ++share) run(share);
    for (PoolThread* other : others) other->run_if_offered();
    for (PoolThread* other : others) other->wait_until_idle();
    ThreadPool::release(others);
    for (const std::exception_ptr& error : errors) {
        if (error) std::rethrow_exception(error);
    }
}

// Runs `call` and returns its status code. If it throws, returns an error code instead, because exceptions
// must not cross the C ABI.
template <typename Call>
int32_t guarded(const Call& call) noexcept {
    try {
        return call();
    } catch (const std::bad_alloc&) {
        return ZOOFLEET_OUT_OF_MEMORY;
    } catch (...) {
        return ZOOFLEET_INTERNAL;
    }
}

}  // namespace zoofleet

#endif  // ZOOFLEET_PARALLEL_H_
