#include "transport/router.hpp"

#include <algorithm>
#include <cstring>
#include <utility>

#include "transport/base/hmac.hpp"
#include "transport/base/joined_transports.hpp"
#include "transport/base/matcher.hpp"
#include "transport/emulated/emulated_transport.hpp"
#include "transport/sockets/socket_transport.hpp"
#include "transport/sockets/stripes.hpp"
#include "transport/ucx/ucx_transport.hpp"

namespace tersum::transport {

namespace {

/// In front of the two transports' addresses.
struct RouterAddress {
  std::uint32_t magic = 0x54525354;  // "TSRT"
  std::uint32_t near_bytes = 0;
  control::Digest host{};  ///< of its name
};

using Address = std::vector<std::byte>;

/// Two transports as one: the first for the ranks of this host, the second for all others. One that has
/// no other rank to talk to is closed: even looking at idle sockets takes a system call.
class Router final : public JoinedTransports {
 public:
  Router(std::vector<std::unique_ptr<Transport>> both, const std::string& host)
      : JoinedTransports(std::move(both)) {
    own_.host = control::hmac_sha256(control::as_bytes("host"), {control::as_bytes(host)});
  }
  ~Router() override { close(std::chrono::milliseconds(0)); }

  std::string_view name() const noexcept override { return "router"; }
  Address address() const override;
  void connect(int rank, const std::vector<Address>& addresses, Listener& listener) override;
  std::string route(int peer) override { return carrier(peer, {}).route(peer); }
  std::byte* room_to_send(int peer, std::size_t bytes) override {
    return carrier(peer, {}).room_to_send(peer, bytes);
  }
  void disconnect(int peer, const Status& cause) override {
    carrier(peer, {}).disconnect(peer, cause);
  }

 private:
  Transport& carrier(int peer, const Key& key) const override;

  RouterAddress own_;
  std::vector<Transport*> carriers_;
};

Address Router::address() const {
  const Address near = parts_.front()->address(), far = parts_.back()->address();
  RouterAddress header = own_;
  header.near_bytes = static_cast<std::uint32_t>(near.size());
  return control::joined({control::view_of(header), near, far});
}

void Router::connect(int rank, const std::vector<Address>& addresses, Listener& listener) {
  check_peer(rank, static_cast<int>(addresses.size()));
  std::vector<Address> near, far;
  std::vector<bool> is_near;
  for (const Address& address : addresses) {
    const int peer = static_cast<int>(is_near.size());
    RouterAddress header;
    header.magic = 0;
    if (address.size() > sizeof(header)) std::memcpy(&header, address.data(), sizeof(header));
    if (header.magic != own_.magic || header.near_bytes > address.size() - sizeof(header)) {
      refuse_address(peer, address);
    }
    const auto begin = address.begin() + sizeof(header), middle = begin + header.near_bytes;
    is_near.push_back(header.host == own_.host);
    near.push_back(is_near.back() ? Address(begin, middle) : Address());
    far.push_back(is_near.back() && peer != rank ? Address() : Address(middle, address.end()));
  }
  const auto ranks_here = std::ranges::count(is_near, true);  // this one among them
  const bool has_near = ranks_here > 1, has_far = !has_near || ranks_here < std::ssize(is_near);
  if (has_far) parts_.back()->connect(rank, far, listener);
  if (has_near) parts_.front()->connect(rank, near, listener);
  if (!has_far) parts_.pop_back();
  if (!has_near) parts_.erase(parts_.begin());
  for (const bool here : is_near)
    carriers_.push_back((here ? parts_.front() : parts_.back()).get());
}

Transport& Router::carrier(int peer, const Key& /*key*/) const {
  if (carriers_.empty())
    throw Error(Code::InvalidState, "the transport is not connected; call connect() first");
  check_peer(peer, static_cast<int>(carriers_.size()));
  return *carriers_[static_cast<std::size_t>(peer)];
}

/// True if UCX carries everything.
bool all_by_ucx(const RouterOptions& options) {
  return options.device_memory || options.transports == "ucx" || options.transports == "shm";
}

UcxOptions ucx_options(const RouterOptions& options) {
  std::string transports = options.transports == "ucx" ? "auto" : options.transports;
  if (!all_by_ucx(options)) transports = "shm";
  return {transports, transports == "shm" ? "" : options.interface, options.host,
          options.device_memory};
}

SocketOptions socket_options(const RouterOptions& options) {
  return {options.interface, options.root_host, options.secret, options.job, options.encrypt};
}

/// The transport between hosts, slowed down if that is asked for.
std::unique_ptr<Transport> emulated(const RouterOptions& options,
                                    std::unique_ptr<Transport> carrier) {
  if (!options.emulated) return carrier;
  if (options.device_memory) {
    throw Error(Code::Unsupported,
                "an emulated network (TERSUM_EMULATE) carries host memory only: leave "
                "TERSUM_DEVICE_STAGING at auto");
  }
  return make_emulated_transport(std::move(carrier), *options.emulated);
}

}  // namespace

std::unique_ptr<Transport> make_transport(const RouterOptions& options) {
  if (options.encrypt && all_by_ucx(options) && options.transports != "shm") {
    throw Error(Code::Unsupported,
                "UCX encrypts nothing: with TERSUM_ENCRYPT leave TERSUM_TRANSPORT and "
                "TERSUM_DEVICE_STAGING at auto, and UCX_TLS unset");
  }
  if (all_by_ucx(options)) return emulated(options, make_ucx_transport(ucx_options(options)));
  // An emulated link needs messages in their order, and has no window.
  auto sockets = emulated(
      options, make_stripes(socket_options(options), options.emulated ? 1 : options.connections));
  if (options.transports == "tcp") return sockets;
  std::vector<std::unique_ptr<Transport>> both;
  both.push_back(make_ucx_transport(ucx_options(options)));
  both.push_back(std::move(sockets));  // closed last: what was said there arrives without our help
  return std::make_unique<Router>(std::move(both), options.host);
}

Lanes lanes(const RouterOptions& options) {
  Lanes found;
  if (!all_by_ucx(options)) found.between_hosts = socket_lane(socket_options(options));
  if (!all_by_ucx(options) && options.transports == "tcp") {
    found.inside_host = found.between_hosts;
    return found;
  }
  const UcxLanes ucx = ucx_lanes(ucx_options(options));
  found.inside_host = ucx.inside_host;
  if (all_by_ucx(options)) found.between_hosts = ucx.between_hosts;
  return found;
}

}  // namespace tersum::transport
