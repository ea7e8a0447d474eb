// The part of NCCL that PyTorch uses. Paths in comments refer to NVIDIA/nccl 2.30.7.
//
// It models when calls block, when kernels run, and what an abort or a network error does. It does not model
// algorithms, bandwidth or the limited room for kernels on a device.

// nccl.h includes these three headers without using them, and they need one that PyTorch does not install.
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__
#define __CUDA_BF16_TYPES_EXIST__  // older versions declare ncclBfloat16 only then

#include <c10/util/BFloat16.h>
#include <c10/util/Half.h>
#include <nccl.h>

#include <chrono>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <random>
#include <set>
#include <thread>

#include "mesh.h"
#include "stream.h"

using emulator::Mesh;
using emulator::Position;
using emulator::Stream;
using emulator::Transfer;

// Read and written from Python; see __init__.py. The faults affect nonblocking communicators only.
extern "C" {
std::atomic<long> launch_delay_ms{0}, abort_delay_ms{0}, link_is_down{0}, link_error_is_reported{0};
std::atomic<long> aborts_in_progress{0}, polls_after_abort{0}, nonblocking_collectives{0};
}

namespace {

// The work of one NCCL call.
struct Kernel {
  ncclComm_t comm;
  cudaStream_t stream;
  size_t bytes;
  std::vector<Transfer> transfers;
  std::function<void()> finish = [] {};
  bool is_collective = true;
};

// The end of the last kernel that later kernels must follow.
struct LaunchOrder {
  std::mutex mutex;
  Position last;
};

LaunchOrder device_orders[emulator::DEVICE_COUNT];
std::atomic<const char*> last_warning{""};
thread_local int group_depth = 0;
thread_local std::vector<Kernel> grouped;

// Translates a device index through CUDA_VISIBLE_DEVICES, a list of numbers.
int physical(int device) {
  const char* visible = std::getenv("CUDA_VISIBLE_DEVICES");
  for (int i = 0; visible && i < device; i++) visible = std::strchr(visible + 1, ',');
  return visible ? std::atoi(visible + (device > 0)) : device;
}

// The launchers of one job stand for different nodes, each with its own devices.
int node() {
  const char* rank = std::getenv("GROUP_RANK");
  return rank ? std::atoi(rank) : 0;
}

void sleep_ms(long milliseconds) { std::this_thread::sleep_for(std::chrono::milliseconds(milliseconds)); }

}  // namespace

struct ncclComm {
  int rank, size, device;
  bool blocking;
  std::atomic<bool> aborted{false};
  std::atomic<ncclResult_t> state{ncclSuccess};
  std::atomic<int> users{0};  // background calls and kernels
  Mesh bootstrap{aborted}, network{aborted};
  bool is_connected[2] = {};  // for small and for large messages
  std::set<int> connected_peers;  // for sends and receives
  LaunchOrder order;
  std::string id;
  int splits = 0;

  // ncclGroupEndInternal (src/group.cc) runs each call on a nonblocking communicator in a new thread, and
  // the state is ncclInProgress until that is done.
  ncclResult_t call(std::function<ncclResult_t()> body) {
    if (blocking) return body();
    state = ncclInProgress;
    users++;
    std::thread([this, body] {
      state = body();
      users--;
    }).detach();
    return ncclInProgress;
  }

  // Returns each rank's value, or nothing after an abort.
  std::vector<int> gather_on_host(int value) {
    std::vector<int> values(size, value);
    std::vector<Transfer> transfers;
    for (int peer = 0; peer < size; peer++) {
      if (peer == rank) continue;
      transfers.push_back({peer, true, reinterpret_cast<char*>(&values[rank]), sizeof value});
      transfers.push_back({peer, false, reinterpret_cast<char*>(&values[peer]), sizeof value});
    }
    return bootstrap.run(transfers) ? values : std::vector<int>{};
  }

  // initTransportsRank (src/init.cc) waits for all ranks, and rejects two on one device.
  ncclResult_t initialize(const std::string& name) {
    id = name;
    if (!bootstrap.connect(name + "-bootstrap", rank, size) || !network.connect(name, rank, size)) return ncclInternalError;
    auto devices = gather_on_host(node() * emulator::DEVICE_COUNT + physical(device));
    if (devices.empty()) return ncclInternalError;
    if (std::count(devices.begin(), devices.end(), devices[rank]) == 1) return ncclSuccess;
    last_warning = NCCL_MINOR < 30 ? "Duplicate GPU detected" : "Multiple Ranks are using the same GPU/Partition.";
    return ncclInvalidUsage;
  }

  // The first send to a peer, or receive from it, waits on the host for that peer's first call
  // (ncclTransportP2pSetup in src/transport.cc). Unlike there, one exchange connects both directions.
  bool connect_peers(const Kernel& kernel) {
    int sent = 0, received = 0;
    std::vector<Transfer> transfers;
    for (auto& transfer : kernel.transfers) {
      if (transfer.peer == rank || !connected_peers.insert(transfer.peer).second) continue;
      transfers.push_back({transfer.peer, true, reinterpret_cast<char*>(&sent), sizeof sent});
      transfers.push_back({transfer.peer, false, reinterpret_cast<char*>(&received), sizeof received});
    }
    return transfers.empty() || bootstrap.run(transfers);
  }

  ncclResult_t launch(Kernel kernel) {
    if (!kernel.is_collective && !connect_peers(kernel)) return ncclInternalError;
    // The first collective of each algorithm connects to the peers on the host, before its kernel is queued
    // (runtimeConn in src/enqueue.cc). The algorithm depends on the size.
    bool& connected = is_connected[kernel.bytes >= 64 << 10];
    if (kernel.is_collective && !connected && gather_on_host(0).empty()) return ncclInternalError;
    connected |= kernel.is_collective;
    if (!blocking) sleep_ms(launch_delay_ms);

    // ncclLaunchPrepare (src/enqueue.cc) orders the kernels of a communicator, whatever their streams. With
    // NCCL_LAUNCH_ORDER_IMPLICIT, it orders all on the device. This is its strictest mode, ncclImplicitOrderSerial.
    const char* implicit = std::getenv("NCCL_LAUNCH_ORDER_IMPLICIT");
    LaunchOrder& previous = implicit && *implicit == '1' ? device_orders[device] : order;
    Stream& stream = Stream::of(kernel.stream);
    std::lock_guard lock(previous.mutex);
    users++;
    stream.enqueue_wait(previous.last);
    stream.enqueue([this, kernel]() mutable {
      run(kernel);
      users--;
    });
    previous.last = stream.end();
    return ncclSuccess;
  }

  // A kernel spins until its peers respond or checkAbort (src/device/primitives.h) is true. An aborted one
  // copies no data but still signals its peers (workSize and postPeer in src/device/prims_simple.h), whose
  // kernels then finish with a wrong result and no error.
  void run(Kernel& kernel) {
    if (link_is_down && !blocking) return void(network.hang());
    for (auto& transfer : kernel.transfers) {
      if (aborted && transfer.sends) transfer.length = Transfer::SKIPPED;
    }
    if (network.run(kernel.transfers) && !aborted) kernel.finish();
  }
};

namespace {

ncclResult_t submit(Kernel kernel) {
  ncclComm_t comm = kernel.comm;
  if (group_depth) {
    grouped.push_back(std::move(kernel));
    return ncclSuccess;
  }
  if (comm->state == ncclInProgress) return ncclInvalidArgument;  // ncclCommEnsureReady (src/init.cc)
  if (comm->state != ncclSuccess) return comm->state;
  nonblocking_collectives += !comm->blocking;
  kernel.stream = reinterpret_cast<cudaStream_t>(&Stream::of(kernel.stream));  // on the calling thread's device
  return comm->call([comm, kernel] { return comm->launch(kernel); });
}

char* bytes_of(const void* buffer) { return static_cast<char*>(const_cast<void*>(buffer)); }

template <class Element, class Sum = Element>
void reduce_as(const char* parts, int ranks, size_t count, ncclRedOp_t op, void* output) {
  auto* elements = reinterpret_cast<const Element*>(parts);
  for (size_t i = 0; i < count; i++) {
    Sum result = elements[i];
    for (int rank = 1; rank < ranks; rank++) {
      Sum next = elements[rank * count + i];
      switch (op) {
        case ncclMax: result = std::max(result, next); break;
        case ncclMin: result = std::min(result, next); break;
        case ncclProd: result *= next; break;
        default: result += next;
      }
    }
    static_cast<Element*>(output)[i] = Element(op == ncclAvg ? Sum(result / ranks) : result);
  }
}

struct ElementType {
  size_t bytes;
  decltype(&reduce_as<float>) reduce;
};

template <class Element, class Sum = Element>
constexpr ElementType element_type{sizeof(Element), reduce_as<Element, Sum>};

ElementType describe(ncclDataType_t type) {
  switch (type) {
    case ncclInt8: return element_type<int8_t>;
    case ncclInt32: return element_type<int32_t>;
    case ncclUint32: return element_type<uint32_t>;
    case ncclInt64: return element_type<int64_t>;
    case ncclUint64: return element_type<uint64_t>;
    case ncclFloat16: return element_type<c10::Half, float>;
    case ncclBfloat16: return element_type<c10::BFloat16, float>;
    case ncclFloat32: return element_type<float>;
    case ncclFloat64: return element_type<double>;
    default: return element_type<uint8_t>;
  }
}

constexpr int ALL_RANKS = -1;

// Which ranks of a collective send and receive, and whether each receiver gets its own part of the input.
struct Pattern {
  int sender, receiver;
  bool scatters;
};

// Every collective is built from this: each sender passes `bytes` to each receiver. A receiver then calls
// `deliver` with the senders' parts in rank order.
ncclResult_t exchange(ncclComm_t comm, cudaStream_t stream, const void* input, size_t bytes, Pattern pattern,
                      std::function<void(const std::vector<char>&)> deliver) {
  auto sends = [=](int rank) { return pattern.sender == ALL_RANKS || pattern.sender == rank; };
  auto receives = [=](int rank) { return pattern.receiver == ALL_RANKS || pattern.receiver == rank; };
  auto parts = std::make_shared<std::vector<char>>(bytes * (pattern.sender == ALL_RANKS ? comm->size : 1));
  auto from = [=](int rank) { return parts->data() + (pattern.sender == ALL_RANKS ? rank * bytes : 0); };
  auto to = [=](int rank) { return bytes_of(input) + (pattern.scatters ? rank * bytes : 0); };
  int own = comm->rank;
  Kernel kernel{comm, stream, bytes};
  for (int peer = 0; peer < comm->size; peer++) {
    if (peer == own) continue;
    if (sends(own) && receives(peer)) kernel.transfers.push_back({peer, true, to(peer), int64_t(bytes)});
    if (sends(peer) && receives(own)) kernel.transfers.push_back({peer, false, from(peer), int64_t(bytes)});
  }
  kernel.finish = [=] {
    if (!receives(own)) return;
    if (sends(own)) std::memcpy(from(own), to(own), bytes);
    deliver(*parts);
  };
  return submit(std::move(kernel));
}

ncclResult_t copy(ncclComm_t comm, cudaStream_t stream, const void* input, void* output, size_t count,
                  ncclDataType_t type, Pattern pattern) {
  auto deliver = [=](const std::vector<char>& parts) { std::memcpy(output, parts.data(), parts.size()); };
  return exchange(comm, stream, input, count * describe(type).bytes, pattern, deliver);
}

ncclResult_t reduce(ncclComm_t comm, cudaStream_t stream, const void* input, void* output, size_t count,
                    ncclDataType_t type, ncclRedOp_t op, Pattern pattern) {
  auto deliver = [=](const std::vector<char>& parts) { describe(type).reduce(parts.data(), comm->size, count, op, output); };
  return exchange(comm, stream, input, count * describe(type).bytes, pattern, deliver);
}

ncclResult_t point_to_point(ncclComm_t comm, cudaStream_t stream, int peer, bool sends, const void* data, size_t bytes) {
  return submit({comm, stream, bytes, {{peer, sends, bytes_of(data), int64_t(bytes)}}, [] {}, false});
}

}  // namespace

extern "C" {

// --- communicators ---

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device random;
  *id = {};
  std::snprintf(id->internal, sizeof id->internal, "nccl-emulator-%08x%08x", random(), random());
  return ncclSuccess;
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* created, int size, ncclUniqueId id, int rank, ncclConfig_t* config) {
  int device;
  cudaGetDevice(&device);
  auto* comm = *created = new ncclComm{rank, size, device, !config || config->blocking != 0};
  return comm->call([comm, id] { return comm->initialize(id.internal); });
}

// commGetSplitInfo (src/init.cc): all ranks of the parent exchange their colors, and each color is sorted by key.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* created, ncclConfig_t* config) {
  auto colors = parent->gather_on_host(color), keys = parent->gather_on_host(key);
  auto id = parent->id + "." + std::to_string(parent->splits++) + "." + std::to_string(color);
  *created = nullptr;
  if (colors.empty() || keys.empty()) return ncclInternalError;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  int rank = 0, size = 0;
  for (int peer = 0; peer < parent->size; peer++) {
    if (colors[peer] != color) continue;
    size++;
    if (std::pair(keys[peer], peer) < std::pair(key, parent->rank)) rank++;
  }
  *created = new ncclComm{rank, size, parent->device, config ? config->blocking != 0 : parent->blocking};
  return (*created)->initialize(id);
}

// Registering a buffer only makes transfers faster.
ncclResult_t ncclCommRegister(const ncclComm_t, void* buffer, size_t, void** handle) {
  *handle = buffer;
  return ncclSuccess;
}

ncclResult_t ncclCommDeregister(const ncclComm_t, void*) { return ncclSuccess; }

// src/init.cc: the state of the last call takes precedence over the network's. For a null communicator, which
// PyTorch passes after an abort, PtrCheck (src/misc/argcheck.cc) logs a warning and leaves `state` unchanged.
ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* state) {
  if (!comm) {
    polls_after_abort++;
    return ncclInvalidArgument;
  }
  *state = comm->state;
  if (*state == ncclSuccess && link_error_is_reported && !comm->blocking) {  // set in ncclProxyProgress (src/proxy.cc)
    last_warning = "Connection closed by remote peer";
    *state = ncclRemoteError;
  }
  return ncclSuccess;
}

const char* ncclGetLastError(ncclComm_t) { return last_warning; }

// src/init.cc: sets the abort flag, then waits for the background call and the kernels before it frees anything.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  comm->aborted = true;
  aborts_in_progress++;  // after the flag, so that a test that sees the count can rely on the flag
  while (comm->users) Mesh::pause();
  for (long ms = 0; !comm->blocking && ms < abort_delay_ms; ms++) sleep_ms(1);  // a test may end it early
  aborts_in_progress--;
  return ncclCommDestroy(comm);
}

ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  while (comm->users) Mesh::pause();
  comm->bootstrap.close();
  comm->network.close();
  return ncclSuccess;
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* count) {
  *count = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

// --- groups, for blocking communicators ---

ncclResult_t ncclGroupStart() {
  group_depth++;
  return ncclSuccess;
}

// The sends and receives of a group progress together (docs/userguide/source/usage/p2p.rst).
ncclResult_t ncclGroupEnd() {
  if (--group_depth) return ncclSuccess;
  std::vector<Kernel> kernels;
  for (auto& kernel : grouped) {
    Kernel* last = kernels.empty() ? nullptr : &kernels.back();
    if (last && !last->is_collective && !kernel.is_collective && last->comm == kernel.comm) {
      last->transfers.push_back(kernel.transfers.front());
    } else {
      kernels.push_back(kernel);
    }
  }
  grouped.clear();
  ncclResult_t result = ncclSuccess;
  for (size_t i = 0; i < kernels.size() && result == ncclSuccess; i++) result = submit(kernels[i]);
  return result;
}

// --- communication ---

ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t stream) {
  return reduce(comm, stream, input, output, count, type, op, {ALL_RANKS, ALL_RANKS, false});
}

ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  return reduce(comm, stream, input, output, count, type, op, {ALL_RANKS, root, false});
}

ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t stream) {
  return reduce(comm, stream, input, output, count, type, op, {ALL_RANKS, ALL_RANKS, true});
}

ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t stream) {
  return copy(comm, stream, input, output, count, type, {ALL_RANKS, ALL_RANKS, false});
}

ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
  return copy(comm, stream, input, output, count, type, {root, ALL_RANKS, false});
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

ncclResult_t ncclGather(const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                        cudaStream_t stream) {
  return copy(comm, stream, input, output, count, type, {ALL_RANKS, root, false});
}

ncclResult_t ncclScatter(const void* input, void* output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                         cudaStream_t stream) {
  return copy(comm, stream, input, output, count, type, {root, ALL_RANKS, true});
}

ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t stream) {
  return copy(comm, stream, input, output, count, type, {ALL_RANKS, ALL_RANKS, true});
}

ncclResult_t ncclSend(const void* input, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  return point_to_point(comm, stream, peer, true, input, count * describe(type).bytes);
}

ncclResult_t ncclRecv(void* output, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t stream) {
  return point_to_point(comm, stream, peer, false, output, count * describe(type).bytes);
}

}  // extern "C"
