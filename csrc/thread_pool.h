// The threads behind `parallel_for`, which all callers in a process share. A layer of a small network takes
// less time than starting a thread. OpenMP would conflict with torch's OpenMP runtime in the same process.

#ifndef ZOOFLEET_THREAD_POOL_H_
#define ZOOFLEET_THREAD_POOL_H_

#include <pthread.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <exception>
#include <functional>
#include <mutex>
#include <thread>
#include <vector>

namespace zoofleet {

// A thread that runs one share of a task at a time, for the caller that has borrowed it.
class PoolThread {
  public:
    using Task = std::function<void(int64_t)>;

    PoolThread() { std::thread(&PoolThread::serve, this).detach(); }

    // Asks the thread to call `task(share)`, which must not throw.
    void offer(const Task& task, int64_t share) {
        task_ = &task, share_ = share;
        announce(kOffered);
    }

    // Runs the offered share in the calling thread, unless it has been started. A caller therefore never
    // waits for a thread that has not been given a core.
    void run_if_offered() {
        State expected = kOffered;
        if (state_ != kOffered || !state_.compare_exchange_strong(expected, kRunning)) return;
        (*task_)(share_);
        announce(kIdle);
    }

    void wait_until_idle() { wait_for(kIdle); }

  private:
    enum State { kIdle, kOffered, kRunning };

    // A waiting thread polls for this long before it sleeps, which covers the gap between two layers.
    static constexpr std::chrono::microseconds kPolling{200};

    [[noreturn]] void serve() {
        for (;;) {
            wait_for(kOffered);
            run_if_offered();
        }
    }

    void announce(State state) {
        state_ = state;
        if (!sleepers_[state]) return;
        // A sleeper holds the mutex from its last look at the state until it can be notified.
        mutex_.lock();
        mutex_.unlock();
        changed_.notify_all();
    }

    void wait_for(State state) {
        const auto deadline = std::chrono::steady_clock::now() + kPolling;
        while (state_ != state && std::chrono::steady_clock::now() < deadline) std::this_thread::yield();
        if (state_ == state) return;
        std::unique_lock lock(mutex_);
        ++sleepers_[state];
        changed_.wait(lock, [&] { return state_ == state; });
        --sleepers_[state];
    }

    alignas(64) std::atomic<State> state_{kIdle};
    std::atomic<int> sleepers_[2] = {};  // by the state that they wait for
    const Task* task_ = nullptr;
    int64_t share_ = 0;
    std::mutex mutex_;
    std::condition_variable changed_;
};

// The idle threads. The pool grows to the largest number that were borrowed at once, and is never destroyed.
class ThreadPool {
  public:
    // Returns `count` threads, or fewer if no more can be started.
    static std::vector<PoolThread*> borrow(std::size_t count) {
        std::vector<PoolThread*> threads;
        threads.reserve(count);
        const std::lock_guard lock(current_->mutex_);
        auto& idle = current_->idle_;
        for (; threads.size() < count && !idle.empty(); idle.pop_back()) threads.push_back(idle.back());
        try {
            while (threads.size() < count) threads.push_back(new PoolThread);
        } catch (const std::exception&) {
        }
        return threads;
    }

    // The next `borrow` gets the threads in the same order, so each finds its rows in its core's cache.
    static void release(const std::vector<PoolThread*>& threads) {
        const std::lock_guard lock(current_->mutex_);
        current_->idle_.insert(current_->idle_.end(), threads.rbegin(), threads.rend());
    }

  private:
    static ThreadPool* create() {
        pthread_atfork(nullptr, nullptr, [] { current_ = new ThreadPool; });  // a fork copies no threads
        return new ThreadPool;
    }

    static inline ThreadPool* current_ = create();
    std::mutex mutex_;
    std::vector<PoolThread*> idle_;
};

}  // namespace zoofleet

#endif  // ZOOFLEET_THREAD_POOL_H_
