// The part of the CUDA runtime that PyTorch uses for memory, streams and events. Device memory is host memory.
//
// The signatures come from NVIDIA's own headers, and the behavior from the comments in cuda_runtime_api.h.
// No device code runs: kernels.py queues CPU kernels in these streams instead.

#include <cuda.h>
#include <dlfcn.h>

#include <atomic>
#include <chrono>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <map>
#include <memory>
#include <optional>
#include <thread>
#include <utility>
#include <vector>

#include "audit.h"
#include "stream.h"

using emulator::DEVICE_COUNT;
using emulator::Position;
using emulator::python_function;
using emulator::Stream;

// Read and written from Python; see __init__.py.
extern "C" {
std::atomic<long> host_synchronizations{0};
std::atomic<long> interpreter_exits{0};
std::atomic<long> pinning_fails{0};
std::atomic<long> device_assert{0};     // once it is set, launches, queries and waits fail in all threads
std::atomic<long> pinned_bytes{0};      // by cudaHostRegister
std::atomic<long> downloaded_bytes{0};  // by copies of tensors from a device to the host
}

using Clock = std::chrono::steady_clock;

struct CUevent_st {
  bool is_timed;
  Position position;
  std::shared_ptr<Clock::time_point> reached_at;
};

namespace {

constexpr size_t DEVICE_BYTES = size_t{16} << 30;

struct Allocation {
  size_t bytes;
  cudaMemoryType type;
  int device;
};

struct Registry {
  std::mutex mutex;
  std::vector<Stream*> streams;  // starts with the default stream of each device
  std::map<uintptr_t, Allocation> allocations;

  Registry() {
    for (int device = 0; device < DEVICE_COUNT; device++) streams.push_back(new Stream(device));
  }
};

// Never destroyed, because stream threads outlive main().
Registry& registry() {
  static auto* instance = new Registry;
  return *instance;
}

// The driver is initialized by the first query for devices, and a device's context by its first use.
std::atomic<bool> is_initialized{false};
std::atomic<bool> has_context[DEVICE_COUNT];
std::atomic<int> contexts{0};

void create_context(int device) {
  is_initialized = true;
  if (!has_context[device].exchange(true) && contexts++) emulator::record_finding("A second context", device);
}

// Both belong to the calling host thread (cudaSetDevice, cudaGetLastError).
thread_local int current_device = 0;
thread_local cudaError_t last_error = cudaSuccess;

thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;

// For the calls that need a context on the current device, and that are "potentially unsafe" while another
// thread captures a graph (cudaThreadExchangeStreamCaptureMode).
void audit_call() {
  if (!emulator::is_background_thread()) return;
  create_context(current_device);
  thread_local bool is_recorded = false;
  if (capture_mode == cudaStreamCaptureModeGlobal && !std::exchange(is_recorded, true)) {
    emulator::record_finding("A background thread could invalidate a graph capture", current_device);
  }
}

// Emulated kernels run Python, so the host cannot keep the GIL while it waits for them.
void wait_on_host(Position position) {
  if (interpreter_exits || position.is_reached()) return;
  if (!python_function<int()>("PyGILState_Check")()) return position.wait();
  void* thread_state = python_function<void*()>("PyEval_SaveThread")();
  position.wait();
  python_function<void(void*)>("PyEval_RestoreThread")(thread_state);
}

cudaError_t synchronize(Position position) {
  audit_call();
  if (device_assert) return cudaErrorAssert;
  host_synchronizations++;
  wait_on_host(position);
  return cudaSuccess;
}

std::optional<Allocation> allocation_at(const void* pointer) {
  auto address = reinterpret_cast<uintptr_t>(pointer);
  std::lock_guard lock(registry().mutex);
  auto found = registry().allocations.upper_bound(address);
  if (found == registry().allocations.begin()) return {};
  --found;
  if (address >= found->first + found->second.bytes) return {};
  return found->second;
}

cudaError_t remember(void* pointer, size_t bytes, cudaMemoryType type) {
  std::lock_guard lock(registry().mutex);
  registry().allocations[reinterpret_cast<uintptr_t>(pointer)] = {bytes, type, current_device};
  return cudaSuccess;
}

cudaError_t forget(void* pointer) {
  std::lock_guard lock(registry().mutex);
  registry().allocations.erase(reinterpret_cast<uintptr_t>(pointer));
  return cudaSuccess;
}

// cudaMalloc: "The memory is not cleared." All bits set is NaN in every floating-point type.
cudaError_t allocate(void** pointer, size_t bytes, cudaMemoryType type) {
  audit_call();
  create_context(current_device);
  if (posix_memalign(pointer, 512, bytes)) return cudaErrorMemoryAllocation;
  std::memset(*pointer, -1, bytes);
  return remember(*pointer, bytes, type);
}

// cudaFree may synchronize the device, which is why PyTorch caches memory (CUDACachingAllocator.cpp).
cudaError_t release(void* pointer) {
  if (!pointer || interpreter_exits) return cudaSuccess;
  cudaDeviceSynchronize();
  forget(pointer);
  std::free(pointer);
  return cudaSuccess;
}

cudaError_t not_supported() { return last_error = cudaErrorNotSupported; }

template <class Result, class Value>
cudaError_t answer(Result* result, Value value) {
  if (result) *result = value;
  return cudaSuccess;
}

}  // namespace

// --- streams ---

bool Position::is_reached() const {
  if (!stream) return true;  // an event that was never recorded counts as complete (cudaEventQuery)
  std::lock_guard lock(stream->mutex_);
  return stream->finished_ >= count;
}

void Position::wait() const {
  if (!stream) return;
  std::unique_lock lock(stream->mutex_);
  while (stream->finished_ < count) stream->changed_.wait(lock);
}

Stream& Stream::of(cudaStream_t handle) {
  if (handle && handle != cudaStreamLegacy && handle != cudaStreamPerThread) return *reinterpret_cast<Stream*>(handle);
  std::lock_guard lock(registry().mutex);
  return *registry().streams[current_device];
}

void Stream::enqueue(std::function<void()> kernel) {
  std::lock_guard lock(mutex_);
  if (enqueued_++ == 0) std::thread(&Stream::run, this).detach();
  kernels_.push(std::move(kernel));
  changed_.notify_all();
}

void Stream::enqueue_wait(Position position) {
  if (!position.is_reached()) enqueue([position] { position.wait(); });
}

Position Stream::end() {
  std::lock_guard lock(mutex_);
  return {this, enqueued_};
}

void Stream::run() {
  current_device = device;
  emulator::is_stream_thread = true;
  std::unique_lock lock(mutex_);
  while (true) {
    while (kernels_.empty()) changed_.wait(lock);
    auto kernel = std::move(kernels_.front());
    kernels_.pop();
    lock.unlock();
    kernel();
    lock.lock();
    finished_++;
    changed_.notify_all();
  }
}

extern "C" {

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* handle, unsigned, int) {
  std::lock_guard lock(registry().mutex);
  return answer(handle, reinterpret_cast<cudaStream_t>(registry().streams.emplace_back(new Stream(current_device))));
}

cudaError_t cudaStreamGetPriority(cudaStream_t, int* priority) { return answer(priority, 0); }

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  answer(least, 0);
  return answer(greatest, -2);
}

cudaError_t cudaStreamQuery(cudaStream_t handle) {
  audit_call();
  if (device_assert) return cudaErrorAssert;
  return Stream::of(handle).end().is_reached() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaStreamSynchronize(cudaStream_t handle) { return synchronize(Stream::of(handle).end()); }

cudaError_t cudaDeviceSynchronize() {
  if (device_assert) return cudaErrorAssert;
  std::unique_lock lock(registry().mutex);
  auto streams = registry().streams;
  lock.unlock();
  for (auto* stream : streams) {
    if (stream->device == current_device) wait_on_host(stream->end());
  }
  return synchronize({});
}

// Waits for the stream without counting, where only the emulation needs to.
void drain_stream(cudaStream_t handle) { wait_on_host(Stream::of(handle).end()); }

void occupy_until(cudaStream_t handle, const char* path) {
  Stream::of(handle).enqueue([file = std::filesystem::path(path)] {
    while (!std::filesystem::exists(file)) std::this_thread::sleep_for(std::chrono::milliseconds(50));
  });
}

cudaError_t cudaLaunchHostFunc(cudaStream_t handle, cudaHostFn_t function, void* argument) {
  Stream::of(handle).enqueue([=] {
    if (!interpreter_exits) function(argument);
  });
  return cudaSuccess;
}

// Reached only by an operator that kernels.py has not replaced.
cudaError_t cudaLaunchKernel(const void*, dim3, dim3, void**, size_t, cudaStream_t) { return not_supported(); }

// --- events ---

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  return answer(event, new CUevent_st{!(flags & cudaEventDisableTiming)});
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t handle) {
  if (device_assert) return cudaErrorAssert;
  Stream& stream = Stream::of(handle);
  if (event->is_timed) {
    event->reached_at = std::make_shared<Clock::time_point>(Clock::now());
    if (!stream.end().is_reached()) stream.enqueue([time = event->reached_at] { *time = Clock::now(); });
  }
  return answer(&event->position, stream.end());
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t handle, unsigned) {
  return cudaEventRecord(event, handle);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  audit_call();
  if (device_assert) return cudaErrorAssert;
  return event->position.is_reached() ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) { return synchronize(event->position); }

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
  if (!start->reached_at || !end->reached_at) return last_error = cudaErrorInvalidResourceHandle;
  if (!start->position.is_reached() || !end->position.is_reached()) return cudaErrorNotReady;
  return answer(milliseconds, std::chrono::duration<float, std::milli>(*end->reached_at - *start->reached_at).count());
}

// The wait is for the work captured now; recording the event again does not change it (cudaEventRecord).
cudaError_t cudaStreamWaitEvent(cudaStream_t handle, cudaEvent_t event, unsigned) {
  Stream::of(handle).enqueue_wait(event->position);
  return cudaSuccess;
}

// --- graphs, which are never captured ---

cudaError_t cudaStreamBeginCapture(cudaStream_t, cudaStreamCaptureMode) { return not_supported(); }

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  std::swap(*mode, capture_mode);
  return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus* status) {
  return answer(status, cudaStreamCaptureStatusNone);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t handle, cudaStreamCaptureStatus* status, unsigned long long*,
                                     cudaGraph_t*, const cudaGraphNode_t**,
#if CUDART_VERSION >= 13000
                                     const cudaGraphEdgeData**,
#endif
                                     size_t*) {
  return cudaStreamIsCapturing(handle, status);
}

// --- memory ---

cudaError_t cudaMalloc(void** pointer, size_t bytes) { return allocate(pointer, bytes, cudaMemoryTypeDevice); }

cudaError_t cudaHostAlloc(void** pointer, size_t bytes, unsigned) { return allocate(pointer, bytes, cudaMemoryTypeHost); }

cudaError_t cudaFree(void* pointer) { return release(pointer); }

cudaError_t cudaFreeHost(void* pointer) { return release(pointer); }

cudaError_t cudaHostRegister(void* pointer, size_t bytes, unsigned) {
  audit_call();
  create_context(current_device);
  if (pinning_fails) return last_error = cudaErrorMemoryAllocation;
  pinned_bytes += bytes;
  return remember(pointer, bytes, cudaMemoryTypeHost);
}

cudaError_t cudaHostUnregister(void* pointer) {
  audit_call();
  return forget(pointer);
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  auto found = allocation_at(pointer).value_or(Allocation{0, cudaMemoryTypeUnregistered, 0});
  *attributes = {};
  attributes->type = found.type;
  attributes->device = found.device;
  return cudaSuccess;
}

cudaError_t cudaMemGetInfo(size_t* available, size_t* total) {
  answer(available, DEVICE_BYTES);
  return answer(total, DEVICE_BYTES);
}

// A copy that involves pageable memory "might be synchronous with respect to host" (the section "API
// synchronization behavior"). Here it always is.
cudaError_t cudaMemcpyAsync(void* target, const void* source, size_t bytes, cudaMemcpyKind, cudaStream_t handle) {
  Stream::of(handle).enqueue([=] { std::memmove(target, source, bytes); });
  if (!allocation_at(target) || !allocation_at(source)) drain_stream(handle);
  return cudaSuccess;
}

cudaError_t cudaMemsetAsync(void* target, int value, size_t bytes, cudaStream_t handle) {
  Stream::of(handle).enqueue([=] { std::memset(target, value, bytes); });
  return cudaSuccess;
}

// --- devices and errors ---

cudaError_t cudaGetDeviceCount(int* count) {
  is_initialized = true;
  return answer(count, DEVICE_COUNT);
}

cudaError_t cudaGetDevice(int* device) { return answer(device, current_device); }

cudaError_t cudaSetDevice(int device) {
  if (device < 0 || device >= DEVICE_COUNT) return last_error = cudaErrorInvalidDevice;
  create_context(device);
  return answer(&current_device, device);
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int) {
  *properties = {};
  std::strcpy(properties->name, "Emulated GPU");
  properties->totalGlobalMem = DEVICE_BYTES;
  properties->major = 8;  // the first generation with bfloat16
  properties->multiProcessorCount = 1;
  properties->warpSize = 32;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr, int) { return answer(value, 0); }

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) { return answer(can_access, 0); }

cudaError_t cudaDriverGetVersion(int* version) { return answer(version, CUDART_VERSION); }

cudaError_t cudaPeekAtLastError() { return last_error; }

cudaError_t cudaGetLastError() {
  auto error = last_error;
  last_error = cudaSuccess;
  return error;
}

// --- the driver ---

CUresult cuThreadExchangeStreamCaptureMode(CUstreamCaptureMode* mode) {
  *mode = CUstreamCaptureMode(std::exchange(capture_mode, cudaStreamCaptureMode(*mode)));
  return CUDA_SUCCESS;
}

CUresult cuStreamCreate(CUstream* handle, unsigned flags) {
  if (flags != CU_STREAM_NON_BLOCKING) return CUDA_ERROR_NOT_SUPPORTED;
  cudaStreamCreateWithPriority(handle, flags, 0);
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
  answer(flags, 0);
  answer(is_active, has_context[device].load());
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  if (!is_initialized) return CUDA_ERROR_NOT_INITIALIZED;
  answer(context, reinterpret_cast<CUcontext>(&registry()));
  return CUDA_SUCCESS;
}

// c10/cuda/driver_api.cpp looks up all driver functions when it needs the first one, and requires each to exist.
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* status) {
  void* defined = dlsym(RTLD_DEFAULT, name);
  answer(function, defined ? defined : reinterpret_cast<void*>(+[] { return CUDA_ERROR_NOT_SUPPORTED; }));
  return answer(status, cudaDriverEntryPointSuccess);
}

}  // extern "C"
