// Records uses of CUDA that work here, but would harm a real job. tests/cuda/audit.py reads the log.
#pragma once

#include <dlfcn.h>
#include <execinfo.h>
#include <fcntl.h>
#include <pthread.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>

namespace emulator {

inline thread_local bool is_stream_thread = false;

template <class Signature>
Signature* python_function(const char* name) {
  return reinterpret_cast<Signature*>(dlsym(RTLD_DEFAULT, name));
}

inline void* python_thread_state() {
  static auto* function = python_function<void*()>("PyGILState_GetThisThreadState");
  return function ? function() : nullptr;
}

// Whether Python code has started this thread. PyTorch's own threads have names such as pt_autograd_0.
inline bool is_background_thread() {
  if (is_stream_thread || gettid() == getpid() || !python_thread_state()) return false;
  char name[16] = "";
  pthread_getname_np(pthread_self(), name, sizeof name);
  return std::strncmp(name, "pt_", 3) != 0;
}

// Appends a finding, with the calling thread's Python stack, or else its native stack.
inline void record_finding(const char* finding, int device) {
  const char* directory = std::getenv("CUDA_EMULATOR_AUDIT");
  if (!directory) return;
  char path[4096];
  std::snprintf(path, sizeof path, "%s/%d", directory, getpid());
  int log = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
  if (log < 0) return;
  dprintf(log, "%s on GPU %d\n", finding, device);
  auto* dump = python_function<void(int, void*)>("_Py_DumpTraceback");
  if (dump && python_thread_state()) {
    dump(log, python_thread_state());
  } else {
    void* frames[32];
    backtrace_symbols_fd(frames, backtrace(frames, 32), log);
  }
  close(log);
}

}  // namespace emulator
