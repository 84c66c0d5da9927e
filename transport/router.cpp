#include "transport/router.hpp"

#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <numeric>
#include <utility>

#include "transport/base/hmac.hpp"
#include "transport/base/joined_transports.hpp"
#include "transport/base/matcher.hpp"
#include "transport/emulated/emulated_transport.hpp"
#include "transport/sockets/socket_transport.hpp"
#include "transport/ucx/rdma_ports.hpp"
#include "transport/ucx/ucx_transport.hpp"

namespace tersum::transport {

namespace {

/// The transports of a router, in the order in which they are closed. Sockets come last: what was
/// said there arrives without our help.
enum Way : std::size_t { kNear, kRdma, kSockets, kWays };

/// In front of the transports' addresses.
struct RouterAddress {
  std::uint32_t magic = 0x54525354;  // "TSRT"
  std::array<std::uint32_t, kWays> bytes{};
  control::Digest host{};  ///< of its name
};

std::atomic<bool> rdma_was_used = false, rdma_is_avoided = false;

using Address = std::vector<std::byte>;

/// Several transports as one: shared memory for the ranks of this host, RDMA where paths say so,
/// sockets for all others. One that has no other rank to talk to is closed: even looking at idle
/// sockets takes a system call.
class Router final : public JoinedTransports {
 public:
  /// `parts` are those of `ways` that are not null. A rank that is alone on its host has none for
  /// kNear, and there is none for kRdma if no path takes it.
  Router(std::vector<std::unique_ptr<Transport>> parts, const std::array<Transport*, kWays>& ways,
         const RouterOptions& options)
      : JoinedTransports(std::move(parts)), ways_(ways) {
    own_.host = control::hmac_sha256(control::as_bytes("host"), {control::as_bytes(options.host)});
    for (const Path& path : options.paths) is_rdma_.push_back(path.is_rdma);
  }
  ~Router() override { close(std::chrono::milliseconds(0)); }

  std::string_view name() const noexcept override { return "router"; }
  Address address() const override;
  void connect(int rank, const std::vector<Address>& addresses, Listener& listener) override;
  std::string route(int peer) override { return carrier(peer, {}).route(peer); }
  LinkSpeed speed(int peer) override { return carrier(peer, {}).speed(peer); }
  std::byte* room_to_send(int peer, std::size_t bytes) override {
    return carrier(peer, {}).room_to_send(peer, bytes);
  }
  void disconnect(int peer, const Status& cause) override {
    carrier(peer, {}).disconnect(peer, cause);
  }

 private:
  Transport& carrier(int peer, const Key& key) const override;

  RouterAddress own_;
  std::array<Transport*, kWays> ways_{};
  std::vector<bool> is_rdma_;  // by rank, or empty
  std::vector<Transport*> carriers_;
};

Address Router::address() const {
  RouterAddress header = own_;
  std::array<Address, kWays> parts;
  for (std::size_t way = 0; way < kWays; ++way) {
    if (ways_[way] != nullptr) parts[way] = ways_[way]->address();
    header.bytes[way] = static_cast<std::uint32_t>(parts[way].size());
  }
  return control::joined({control::view_of(header), parts[kNear], parts[kRdma], parts[kSockets]});
}

void Router::connect(int rank, const std::vector<Address>& addresses, Listener& listener) {
  check_peer(rank, static_cast<int>(addresses.size()));
  const auto self = static_cast<std::size_t>(rank);
  std::array<std::vector<Address>, kWays> by_way;
  std::array<bool, kWays> is_used{};
  std::vector<std::size_t> way_to;
  for (const Address& address : addresses) {
    const std::size_t peer = way_to.size();
    RouterAddress header;
    header.magic = 0;
    if (address.size() > sizeof(header)) std::memcpy(&header, address.data(), sizeof(header));
    if (header.magic != own_.magic ||
        std::accumulate(header.bytes.begin(), header.bytes.end(), sizeof(header)) != address.size())
      refuse_address(static_cast<int>(peer), address);
    const bool is_rdma = peer < is_rdma_.size() && is_rdma_[peer];
    way_to.push_back(header.host == own_.host ? kNear : is_rdma ? kRdma : kSockets);
    is_used[way_to.back()] |= peer != self;
    auto begin = address.begin() + sizeof(header);
    for (std::size_t way = 0; way < kWays; begin += header.bytes[way++]) {
      const bool is_needed = way == way_to.back() || peer == self;
      by_way[way].push_back(is_needed ? Address(begin, begin + header.bytes[way]) : Address());
    }
  }
  if (!is_used[kNear]) way_to[self] = is_used[kRdma] ? kRdma : kSockets;
  is_used[way_to[self]] = true;
  for (std::size_t way = kWays; way-- > 0;) {
    if (is_used[way]) ways_[way]->connect(rank, by_way[way], listener);
  }
  for (std::size_t way = 0; way < kWays; ++way) {
    if (is_used[way]) continue;
    std::erase_if(parts_, [&](const auto& part) { return part.get() == ways_[way]; });
    ways_[way] = nullptr;
  }
  for (const std::size_t way : way_to) carriers_.push_back(ways_[way]);
}

Transport& Router::carrier(int peer, const Key& /*key*/) const {
  if (carriers_.empty())
    throw Error(Code::InvalidState, "the transport is not connected; call connect() first");
  check_peer(peer, static_cast<int>(carriers_.size()));
  return *carriers_[static_cast<std::size_t>(peer)];
}

UcxOptions ucx_options(const RouterOptions& options) {
  std::string transports = options.transports == "ucx" ? "auto" : options.transports;
  if (!all_by_ucx(options)) transports = "shm";
  return {transports,
          transports == "shm" ? "" : options.interface,
          options.host,
          options.device_memory,
          options.sockets.tcp.traffic_class,
          options.sockets.ports,
          options.is_alone_on_host || options.neighbours != NeighbourPath::SharedMemory};
}

SocketOptions socket_options(const RouterOptions& options) {
  return {options.interface, options.root_host,   options.secret,
          options.job,       options.encrypt,     options.sockets,
          options.paths,     options.connections, options.threads};
}

/// The transport between the ranks of this host. Its sockets cross no link, so they are neither
/// emulated nor limited.
std::unique_ptr<Transport> near_transport(const RouterOptions& options) {
  if (options.neighbours == NeighbourPath::SharedMemory)
    return make_ucx_transport(ucx_options(options));
  SocketOptions sockets{.secret = options.secret, .job = options.job};
  if (options.neighbours == NeighbourPath::Network) {
    sockets.interface = options.interface;
    sockets.root_host = options.root_host;
    sockets.encrypt = options.encrypt;
    sockets.settings.ports = options.sockets.ports;
  }
  return make_socket_transport(sockets);
}

/// Empty if UCX has none.
std::string rdma_lanes(const RouterOptions& options) {
  try {
    return ucx_lanes(rdma_options(options)).between_hosts;
  } catch (const Error&) {
    return {};
  }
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

bool all_by_ucx(const RouterOptions& options) {
  return options.device_memory || options.transports == "ucx" || options.transports == "shm";
}

std::string why_no_rdma(const RouterOptions& options) {
  if (options.transports != "auto") return "TERSUM_TRANSPORT is " + options.transports;
  if (rdma_is_avoided) return "this process has given RDMA up";
  if (const RdmaChoice choice = choose_rdma_ports(options.interface); choice.ports.empty())
    return choice.obstacle;
  if (options.encrypt) return "RDMA is not encrypted, and TERSUM_ENCRYPT is set";
  if (options.sockets.rate_limit) return "RDMA takes no TERSUM_RATE_LIMIT";
  if (options.emulated) return "TERSUM_EMULATE is set";
  return {};
}

bool may_use_rdma(const RouterOptions& options) {
  if (!all_by_ucx(options)) return why_no_rdma(options).empty();
  return ucx_options(options).transports == "auto" && !rdma_ports(options.interface).empty();
}

bool has_used_rdma() {
  return rdma_was_used;
}

void avoid_rdma() {
  rdma_is_avoided = true;
  rdma_was_used = false;
}

UcxOptions rdma_options(const RouterOptions& options) {
  UcxOptions rdma{"rdma", options.interface, options.host, false,
                  options.sockets.tcp.traffic_class};
  if (const RdmaChoice choice = choose_rdma_ports(options.interface); choice.is_by_nccl)
    rdma.rdma_ports = choice.ports;
  return rdma;
}

void check_options(const RouterOptions& options) {
  if (options.sockets.rate_limit && all_by_ucx(options) && options.transports != "shm") {
    throw Error(Code::Unsupported,
                "UCX takes no TERSUM_RATE_LIMIT: leave TERSUM_TRANSPORT and TERSUM_DEVICE_STAGING "
                "at auto");
  }
  if (options.encrypt && options.secret.empty() && !all_by_ucx(options)) {
    throw Error(
        Code::InvalidArgument,
        "encryption (TERSUM_ENCRYPT) needs a secret that all ranks know: set TERSUM_SECRET");
  }
  if (options.encrypt && all_by_ucx(options) && options.transports != "shm") {
    throw Error(Code::Unsupported,
                "UCX encrypts nothing: with TERSUM_ENCRYPT leave TERSUM_TRANSPORT and "
                "TERSUM_DEVICE_STAGING at auto");
  }
}

std::unique_ptr<Transport> make_transport(const RouterOptions& options) {
  check_options(options);
  if (options.transports == "shm" && options.neighbours != NeighbourPath::SharedMemory) {
    throw Error(Code::Unsupported,
                "TERSUM_TRANSPORT is shm, but the ranks of this host cannot open each other's "
                "shared memory: run them as one user in one container, or unset TERSUM_TRANSPORT");
  }
  if (all_by_ucx(options)) return emulated(options, make_ucx_transport(ucx_options(options)));
  SocketOptions of_sockets = socket_options(options);
  if (options.emulated) {  // It needs messages in their order, and limits no flow.
    of_sockets.connections = 1;
    for (Path& path : of_sockets.paths) path.connections = 1;
  }
  auto sockets = emulated(options, make_socket_transport(of_sockets));
  if (options.transports == "tcp") return sockets;
  std::vector<std::unique_ptr<Transport>> parts;
  std::array<Transport*, kWays> ways{};
  if (!options.is_alone_on_host) ways[kNear] = parts.emplace_back(near_transport(options)).get();
  if (std::ranges::any_of(options.paths, &Path::is_rdma)) {
    rdma_was_used = true;
    ways[kRdma] = parts.emplace_back(make_ucx_transport(rdma_options(options))).get();
  }
  ways[kSockets] = parts.emplace_back(std::move(sockets)).get();
  return std::make_unique<Router>(std::move(parts), ways, options);
}

Lanes lanes(const RouterOptions& options) {
  Lanes found;
  found.why = all_by_ucx(options) ? "the settings leave the choice to UCX" : why_no_rdma(options);
  if (!all_by_ucx(options)) found.between_hosts = socket_lane(socket_options(options));
  if (found.why.empty()) {
    const std::string rdma = rdma_lanes(options);
    found.why = rdma.empty() ? "UCX cannot use this host's RDMA ports: see ucx_info -d"
                             : "RDMA goes to the hosts that answer over it, " +
                                   found.between_hosts + " to all others";
    if (!rdma.empty()) found.between_hosts = rdma;
  }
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
