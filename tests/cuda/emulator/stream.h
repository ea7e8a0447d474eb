// Streams, shared by the emulated CUDA runtime and the emulated NCCL.
#pragma once

#include <cuda_runtime_api.h>

#include <condition_variable>
#include <cstdint>
#include <functional>
#include <mutex>
#include <queue>

namespace emulator {

constexpr int DEVICE_COUNT = 8;

class Stream;

// A point in a stream: everything that had been queued when it was taken. An event holds one.
struct Position {
  Stream* stream = nullptr;
  uint64_t count = 0;

  bool is_reached() const;
  void wait() const;
};

// A queue of kernels that one thread runs in order, asynchronously to the host and to other streams.
// PyTorch creates its streams with cudaStreamNonBlocking (c10/cuda/CUDAStream.cpp), so none of them
// synchronizes implicitly with the default stream.
class Stream {
 public:
  explicit Stream(int device) : device(device) {}

  // The special handles stand for the current device's default stream.
  static Stream& of(cudaStream_t handle);

  void enqueue(std::function<void()> kernel);
  void enqueue_wait(Position position);
  Position end();

  const int device;

 private:
  friend struct Position;
  void run();

  std::mutex mutex_;
  std::condition_variable changed_;
  std::queue<std::function<void()>> kernels_;
  uint64_t enqueued_ = 0, finished_ = 0;
};

}  // namespace emulator
