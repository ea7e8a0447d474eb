// Connects every rank of a communicator to every other over Unix sockets. This stands for the hardware.
#pragma once

#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstdio>
#include <string>
#include <vector>

namespace emulator {

constexpr int POLL_MS = 2;

// Bytes that one rank sends to a peer or receives from it.
struct Transfer {
  int peer;
  bool sends;
  char* data;
  int64_t bytes;

  // A length precedes the data. SKIPPED announces a transfer that ended without any.
  static constexpr int64_t SKIPPED = -1;
  int64_t length = bytes;
  int64_t moved = -int64_t{sizeof length};

  bool is_done() const { return moved == std::max<int64_t>(length, 0); }
};

class Mesh {
 public:
  explicit Mesh(const std::atomic<bool>& aborted) : aborted_(aborted) {}

  // Waits for all ranks. Returns false if the communicator was aborted first.
  bool connect(const std::string& name, int rank, int size) {
    sockets_.assign(size, -1);
    int listener = new_socket();
    auto own = address_of(name, rank);
    bind(listener, reinterpret_cast<sockaddr*>(&own), sizeof own);
    listen(listener, size);
    for (int peer = 0; peer < rank && !aborted_; peer++) {
      auto address = address_of(name, peer);
      sockets_[peer] = new_socket();
      while (::connect(sockets_[peer], reinterpret_cast<sockaddr*>(&address), sizeof address) && !aborted_) pause();
      send(sockets_[peer], &rank, sizeof rank, MSG_NOSIGNAL);
    }
    for (int missing = size - rank - 1; missing && !aborted_;) {
      pollfd incoming{listener, POLLIN, 0};
      if (poll(&incoming, 1, POLL_MS) != 1) continue;
      int accepted = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC), peer;
      if (recv(accepted, &peer, sizeof peer, MSG_WAITALL) != sizeof peer) continue;
      sockets_[peer] = accepted;
      missing--;
    }
    ::close(listener);
    return !aborted_;
  }

  // Runs all transfers concurrently, and returns false if the communicator was aborted first. A peer that has
  // exited, or that runs a different collective, causes no error: the rank waits until it is aborted.
  bool run(std::vector<Transfer>& transfers) {
    while (true) {
      std::vector<pollfd> blocked;
      for (auto& transfer : transfers) {
        pollfd wanted{sockets_[transfer.peer], static_cast<short>(transfer.sends ? POLLOUT : POLLIN), 0};
        auto is_same = [&](const pollfd& other) { return other.fd == wanted.fd && other.events == wanted.events; };
        if (std::any_of(blocked.begin(), blocked.end(), is_same)) continue;  // an earlier one has the socket
        if (!advance(transfer)) return hang();
        if (!transfer.is_done()) blocked.push_back(wanted);
      }
      if (blocked.empty()) return true;
      if (aborted_) return false;
      poll(blocked.data(), blocked.size(), POLL_MS);
    }
  }

  bool hang() const {
    while (!aborted_) pause();
    return false;
  }

  void close() {
    for (int socket : sockets_) ::close(socket);
    sockets_.clear();
  }

  static void pause() { poll(nullptr, 0, POLL_MS); }

 private:
  static int new_socket() { return socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0); }

  static sockaddr_un address_of(const std::string& name, int rank) {
    sockaddr_un address{AF_UNIX, {}};  // a leading zero byte selects the abstract namespace
    std::snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "%s-%d", name.c_str(), rank);
    return address;
  }

  // Moves as much as the socket allows. Returns false if the transfer can never finish.
  bool advance(Transfer& transfer) {
    while (!transfer.is_done()) {
      bool in_length = transfer.moved < 0;
      char* next = (in_length ? reinterpret_cast<char*>(&transfer.length + 1) : transfer.data) + transfer.moved;
      size_t left = (in_length ? 0 : transfer.length) - transfer.moved;
      int socket = sockets_[transfer.peer];
      ssize_t moved = transfer.sends ? send(socket, next, left, MSG_DONTWAIT | MSG_NOSIGNAL)
                                     : recv(socket, next, left, MSG_DONTWAIT);
      if (moved <= 0) return moved < 0 && (errno == EAGAIN || errno == EINTR);
      transfer.moved += moved;
      if (transfer.moved == 0 && transfer.length != transfer.bytes && transfer.length != Transfer::SKIPPED) {
        std::fprintf(stderr, "NCCL emulator: expected %ld bytes, but the peer sent %ld\n", transfer.bytes, transfer.length);
        return false;
      }
    }
    return true;
  }

  const std::atomic<bool>& aborted_;
  std::vector<int> sockets_;
};

}  // namespace emulator
