// Several transports as one.
#pragma once

#include <memory>
#include <vector>

#include "transport/base/descriptor.hpp"
#include "transport/base/transport.hpp"

namespace tersum::transport {

/// Who derives from it connects the parts, and says which one carries a message.
class JoinedTransports : public Transport {
 public:
  /// They are closed in this order. Throws Error System.
  explicit JoinedTransports(std::vector<std::unique_ptr<Transport>> parts);

  void* register_memory(const Buffer&) override { return nullptr; }
  void post_send(int peer, const Envelope& envelope, ConstBuffer buffer, Request& request) final;
  void post_receive(int peer, const Key& key, Buffer buffer, Request& request) final;
  void cancel(Request& request) final;
  void drop(std::uint32_t communicator, std::uint64_t operation) final;
  bool progress() override;
  int descriptor() const final;
  bool arm() final;
  void close(std::chrono::milliseconds deadline) noexcept final;

 protected:
  virtual Transport& carrier(int peer, const Key& key) const = 0;

  std::vector<std::unique_ptr<Transport>>
      parts_;  ///< connect() may drop those that it does not need

 private:
  Descriptor epoll_;
};

}  // namespace tersum::transport
