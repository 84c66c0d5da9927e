#include "transport/survey.hpp"

#include <sys/resource.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <filesystem>
#include <map>
#include <optional>
#include <utility>

#include "transport/base/matcher.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/frames.hpp"
#include "transport/paths/neighbours.hpp"
#include "transport/paths/plan.hpp"
#include "transport/paths/probes.hpp"
#include "transport/paths/rdma_probe.hpp"
#include "transport/paths/relay.hpp"
#include "transport/ucx/rdma_ports.hpp"

namespace tersum::transport {
namespace {

/// How many more descriptors this process may open.
std::uint32_t spare_descriptors() {
  rlimit files{};
  (void)::getrlimit(RLIMIT_NOFILE, &files);
  rlim_t spare = std::min<rlim_t>(files.rlim_cur, 1 << 30);
  std::error_code error;
  for (std::filesystem::directory_iterator open("/proc/self/fd", error), end;
       !error && open != end && spare > 0; open.increment(error)) {
    --spare;
  }
  return static_cast<std::uint32_t>(spare);
}

/// One rank's part in it. The first rank of each host, its leader, probes for all of them.
class Survey {
 public:
  Survey(boost::asio::io_context& context, ControlPlane& control, int rank, SurveyOptions options);

  Network run();

 private:
  using Bytes = control::Bytes;

  bool is_needed() const;
  bool is_leader() const { return leaders_[host_] == rank_; }
  std::string name_of(std::size_t host) const { return "rank " + std::to_string(leaders_[host]); }
  void try_neighbours();
  HostOffer open_port();
  void open_rdma();
  void exchange_offers();
  void exchange_findings();
  HostPath path(std::size_t from, std::size_t to);
  [[noreturn]] void refuse_pair(std::size_t one, std::size_t other);
  void look_at_all_pairs();
  int choose_connections();
  int affordable_connections() const;
  int choose_flows() const;
  int connections_at_relay(std::size_t relay) const;
  Path path_to(std::size_t peer);
  boost::asio::ip::address address_of(std::size_t peer) const;
  const std::string& lane_to(const boost::asio::ip::address& address);
  void make_paths();

  boost::asio::io_context& context_;
  ControlPlane& control_;
  const std::size_t rank_;
  SurveyOptions options_;
  std::vector<std::size_t> host_of_;                             // by rank
  std::vector<std::size_t> leaders_, ranks_on_, relayed_pairs_;  // by host
  std::size_t host_ = 0;

  std::shared_ptr<ProbedPort> port_;
  std::shared_ptr<RdmaProbe> rdma_;
  std::vector<HostOffer> offers_;      // by rank
  std::vector<Bytes> rdma_addresses_;  // by host
  std::vector<ProbeResult> probed_;    // by host; on leaders
  Findings findings_;
  std::optional<std::pair<std::size_t, std::size_t>> farthest_;  // the first reaches the second
  bool is_all_rdma_ = true;
  int flows_ = 1;               // to each rank on another host, however near
  double bytes_in_flight_ = 0;  // on the farthest link; 0: not measured
  std::map<boost::asio::ip::address, std::string> lanes_;
  Network network_;
};

Survey::Survey(boost::asio::io_context& context, ControlPlane& control, int rank,
               SurveyOptions options)
    : context_(context),
      control_(control),
      rank_(static_cast<std::size_t>(rank)),
      options_(std::move(options)) {
  std::map<std::string, std::size_t> numbers;
  for (const Member& member : control.members()) {
    const auto [known, is_new] = numbers.emplace(member.host_id, numbers.size());
    if (is_new) leaders_.push_back(host_of_.size());
    host_of_.push_back(known->second);
  }
  ranks_on_.resize(leaders_.size());
  relayed_pairs_.resize(leaders_.size());
  for (const std::size_t host : host_of_) ++ranks_on_[host];
  host_ = host_of_[rank_];
}

Network Survey::run() {
  RouterOptions& router = options_.router;
  network_.connections = std::max(router.connections, 1);
  try_neighbours();
  if (is_needed()) {
    exchange_offers();
    exchange_findings();
    look_at_all_pairs();
    if (router.connections == 0 && !router.emulated) {
      network_.connections = std::min(choose_connections(), affordable_connections());
      flows_ = choose_flows();
    }
    make_paths();
  } else if (!all_by_ucx(router) && router.neighbours != NeighbourPath::Network) {
    // No socket leaves this machine.
    router.sockets.ports = {};
    if (!options_.is_local) router.root_host = "127.0.0.1";
  }
  router.connections = network_.connections;
  router.is_alone_on_host = ranks_on_[host_] == 1;
  network_.transport = make_transport(router);
  network_.addresses = control_.all_gather(network_.transport->address());
  return std::move(network_);
}

bool Survey::is_needed() const {
  const auto wishes_it = [](const Member& member) { return !member.address.empty(); };
  return !all_by_ucx(options_.router) && std::ranges::any_of(control_.members(), wishes_it) &&
         (leaders_.size() > 1 || options_.router.transports == "tcp");
}

void Survey::try_neighbours() {
  RouterOptions& router = options_.router;
  if (router.transports == "tcp" || leaders_.size() == host_of_.size()) return;
  router.neighbours = probe_neighbours(
      host_of_, rank_, [&](Bytes own) { return control_.all_gather(std::move(own)); });
  if (router.neighbours == NeighbourPath::SharedMemory || !is_leader()) return;
  network_.notes.emplace_back(
      "the ranks of this host use sockets, because they cannot open each other's shared memory, as "
      "between users or user namespaces");
}

HostOffer Survey::open_port() {
  const RouterOptions& router = options_.router;
  const auto own = control::offered_addresses(router.interface, control_.outer_address(),
                                              options_.wanted_interfaces);
  HostOffer offer;
  if (!options_.advertised.empty()) {
    for (const auto& endpoint : control::resolve(options_.advertised, 0)) {
      if (offer.address_count + own.size() < HostOffer::kMostAddresses) {
        offer.add(endpoint.address());
      }
    }
  }
  offer.first_own = offer.address_count;
  for (const auto& address : own) offer.add(address);
  options_.router.root_host = own.front().to_string();
  offer.identity = control::random_nonce();
  offer.ports_in_range = static_cast<std::uint16_t>(router.sockets.ports.count());
  if (router.sockets.rate_limit) offer.rate_limit = router.sockets.rate_limit->bytes_per_second();
  offer.open_files = spare_descriptors();
  offer.ranks_on_machine = static_cast<std::uint32_t>(options_.ranks_on_machine);
  if (!is_leader()) return offer;
  Descriptor listener = listen_in(
      router.interface.empty() ? std::nullopt : std::optional(own.front()), router.sockets.ports);
  router.sockets.tcp.apply(listener.get());
  offer.port = local_endpoint(listener.get()).port();
  port_ = ProbedPort::open(context_, std::move(listener), offer.identity);
  return offer;
}

void Survey::open_rdma() {
  if (!is_leader() || !why_no_rdma(options_.router).empty()) return;
  try {
    rdma_ =
        std::make_shared<RdmaProbe>(context_, make_ucx_transport(rdma_options(options_.router)));
  } catch (const Error& error) {
    network_.warnings.push_back("UCX cannot use this host's RDMA ports: " +
                                error.status().message());
  }
}

void Survey::exchange_offers() {
  HostOffer own = open_port();
  open_rdma();
  // Behind its offer a leader gives its RDMA address, and any other rank a byte to refuse RDMA.
  Bytes rdma = rdma_ ? rdma_->address() : Bytes();
  if (!is_leader() && !why_no_rdma(options_.router).empty()) rdma.resize(1);
  for (const Bytes& bytes : control_.all_gather(control::joined({control::view_of(own), rdma}))) {
    const std::size_t rank = offers_.size();
    HostOffer& offer = offers_.emplace_back();
    if (bytes.size() >= sizeof(offer)) std::memcpy(&offer, bytes.data(), sizeof(offer));
    if (!offer.is_plausible()) refuse_address(static_cast<int>(rank), bytes);
    if (leaders_[host_of_[rank]] == rank) {
      rdma_addresses_.emplace_back(bytes.begin() + sizeof(offer), bytes.end());
    } else if (bytes.size() > sizeof(offer)) {
      rdma_addresses_[host_of_[rank]].clear();
    }
  }
  if (rdma_addresses_[host_].empty()) rdma_.reset();
}

void Survey::exchange_findings() {
  std::vector<Finding> own;
  if (is_leader()) {
    if (rdma_) rdma_->start(host_, rdma_addresses_);
    std::vector<const HostOffer*> hosts;
    for (const std::size_t leader : leaders_) {
      hosts.push_back(leader == rank_ ? nullptr : &offers_[leader]);
    }
    probed_ = probe_hosts(context_, hosts, options_.router.sockets.tcp);
    const std::vector<bool> heard = rdma_ ? rdma_->wait() : std::vector<bool>(hosts.size());
    for (std::size_t host = 0; host < hosts.size(); ++host) {
      own.emplace_back(probed_[host].finding).hears_rdma = heard[host] ? 1 : 0;
    }
  }
  const std::vector<Bytes> all =
      control_.all_gather(control::joined({std::as_bytes(std::span(own))}));
  rdma_.reset();
  for (const std::size_t leader : leaders_) {
    std::vector<Finding>& row = findings_.emplace_back(leaders_.size());
    bool fits = all[leader].size() == row.size() * sizeof(Finding);
    if (fits) std::memcpy(row.data(), all[leader].data(), all[leader].size());
    for (std::size_t host = 0; host < row.size(); ++host) {
      fits &= row[host].address <= offers_[leaders_[host]].address_count;
    }
    if (!fits) refuse_address(static_cast<int>(leader), all[leader]);
  }
}

HostPath Survey::path(std::size_t from, std::size_t to) {
  const std::optional<HostPath> found = path_between(findings_, from, to);
  if (!found) refuse_pair(from, to);
  return *found;
}

/// Collective: all ranks come to the same pair.
void Survey::refuse_pair(std::size_t one, std::size_t other) {
  std::string own;
  if (rank_ == leaders_[one]) own = probed_[other].tried;
  if (rank_ == leaders_[other]) own = probed_[one].tried;
  const std::vector<Bytes> all = control_.all_gather(control::joined({control::as_bytes(own)}));
  const auto tried = [&](std::size_t host) {
    const Bytes& text = all[leaders_[host]];
    return " The host of " + name_of(host) + " tried " +
           std::string(reinterpret_cast<const char*>(text.data()), text.size()) + ".";
  };
  throw Error(Code::System,
              name_of(one) + " and " + name_of(other) +
                  " cannot reach each other, and no rank that both reach can relay." + tried(one) +
                  tried(other) +
                  " If a firewall is in the way, set TERSUM_PORT_RANGE to ports that it lets "
                  "through. If a gateway forwards ports to a host, set TERSUM_ADVERTISE_ADDRESS "
                  "there to the gateway's address");
}

void Survey::look_at_all_pairs() {
  double longest = kFarSeconds;
  for (std::size_t from = 0; from < leaders_.size(); ++from) {
    for (std::size_t to = 0; to < leaders_.size(); ++to) {
      if (from == to) continue;
      const HostPath way = path(from, to);
      is_all_rdma_ &= way.is_rdma;
      if (way.is_rdma) continue;
      if (const Finding& found = findings_[from][to]; found.round_trip_seconds() >= longest) {
        longest = found.round_trip_seconds();
        if (found.answers()) farthest_.emplace(from, to);
      }
      if (from > to) continue;
      const bool is_news = from == host_ && is_leader() && network_.warnings.empty();
      const auto both = [&] { return name_of(from) + " and " + name_of(to); };
      if (is_news && !rdma_addresses_[from].empty() && !rdma_addresses_[to].empty()) {
        network_.warnings.push_back("the hosts of " + both() +
                                    " have RDMA ports that do not reach each other: they use TCP");
      }
      if (way.kind != Path::Kind::Relayed) continue;
      if (relayed_pairs_[way.relay] == 0 && rank_ == leaders_[way.relay]) {
        network_.warnings.push_back(both() +
                                    " cannot reach each other, so this rank relays their "
                                    "messages, and those of other such pairs");
      }
      relayed_pairs_[way.relay] += ranks_on_[from] * ranks_on_[to];
    }
  }
}

/// By the farthest link.
int Survey::choose_connections() {
  if (!farthest_) return 1;
  const auto [from, to] = *farthest_;
  const Finding& finding = findings_[from][to];
  const HostOffer& source = offers_[leaders_[to]];
  double bytes = std::max(offers_[leaders_[from]].rate_limit, source.rate_limit) *
                 finding.round_trip_seconds();
  if (bytes == 0) {  // A link that is shared under a cap must not be filled for a measurement.
    if (rank_ == leaders_[from]) {
      bytes = measure_bytes_in_flight(context_, source, finding, options_.router.sockets.tcp);
    }
    const Bytes measured = control_.all_gather(
        control::encode_count(static_cast<std::uint64_t>(bytes)))[leaders_[from]];
    bytes = static_cast<double>(control::decode_count(measured));
  }
  bytes_in_flight_ = bytes;
  return connections_for(bytes);
}

/// How many connections each pair of ranks may have, so that they take at most an eighth of any
/// rank's free descriptors. The rest is for the program, and for its other process groups.
int Survey::affordable_connections() const {
  constexpr std::size_t kPartsOfDescriptors = 8;
  std::size_t count = kMostConnections;
  for (std::size_t rank = 0; rank < offers_.size(); ++rank) {
    if (const std::size_t peers = offers_.size() - ranks_on_[host_of_[rank]]; peers > 0)
      count = std::min(count, offers_[rank].open_files / kPartsOfDescriptors / (2 * peers));
  }
  return std::max(1, static_cast<int>(count));
}

/// Whether the network limits each flow is not measured: that would fill the link at every start,
/// and clouds let bursts pass. There are always enough, unless descriptors are short or a rate
/// limit makes them needless.
int Survey::choose_flows() const {
  constexpr double kBytesPerSecondOfOne = 2e9 / 8;
  if (leaders_.size() < 2) return 1;
  const std::size_t sharing = std::max<std::size_t>(
      std::ranges::min(ranks_on_),
      std::ranges::min(offers_, {}, &HostOffer::ranks_on_machine).ranks_on_machine);
  const int count =
      std::min(connections_to_fill_link(leaders_.size(), sharing), affordable_connections());
  double needed = 0;
  for (const HostOffer& offer : offers_) {
    const double limit = offer.rate_limit;
    needed = std::max(needed, limit > 0 ? std::ceil(limit / kBytesPerSecondOfOne) : HUGE_VAL);
  }
  return static_cast<int>(std::max(1.0, std::min(static_cast<double>(count), needed)));
}

/// The most that a relayed pair gets: each one takes four of the relay's descriptors.
int Survey::connections_at_relay(std::size_t relay) const {
  const std::size_t needed = 4 * relayed_pairs_[relay];
  const std::size_t spare = offers_[leaders_[relay]].open_files * std::size_t{3} / 4;
  if (needed > spare) {
    throw Error(Code::System, name_of(relay) + " has to relay for " +
                                  std::to_string(relayed_pairs_[relay]) +
                                  " pairs of ranks: raise its limit of open files (ulimit -n) to " +
                                  std::to_string(2 * needed));
  }
  // The main connection comes on top of several.
  return static_cast<int>(std::clamp<std::size_t>(spare / 2 / needed, 2, kMostConnections + 1)) - 1;
}

/// The address at which the peer's leader has answered, if the peer has it, too.
boost::asio::ip::address Survey::address_of(std::size_t peer) const {
  const HostOffer& offer = offers_[peer];
  const std::size_t host = host_of_[peer];
  if (const Finding& found = findings_[host_][host]; host != host_ && found.answers()) {
    const auto answered = offers_[leaders_[host]].address(found.address - 1u);
    for (std::size_t i = 0; i < offer.address_count; ++i) {
      if (offer.address(i) == answered) return answered;
    }
  }
  return offer.address(offer.first_own);
}

const std::string& Survey::lane_to(const boost::asio::ip::address& address) {
  std::string& lane = lanes_[address];
  if (!lane.empty()) return lane;
  const auto own = control::address_on_the_way_to(address.to_string());
  return lane = "tcp/" + (own ? control::interface_with(*own) : std::string());
}

Path Survey::path_to(std::size_t peer) {
  const HostPath way = path(host_, host_of_[peer]);
  Path chosen;
  chosen.kind = way.kind;
  chosen.is_rdma = way.is_rdma;
  const bool is_far = way.round_trip_seconds >= kFarSeconds;
  if (options_.router.connections > 0 || is_far) chosen.connections = network_.connections;
  chosen.may_use_one_flow = options_.router.connections == 0 && !is_far;
  if (is_far) {
    constexpr double kKernelsWindow = 4 << 20;
    chosen.bytes_in_flight = static_cast<std::size_t>(
        bytes_in_flight_ > 0 ? 2 * bytes_in_flight_ : chosen.connections * kKernelsWindow);
  }
  const bool is_relayed = way.kind == Path::Kind::Relayed;
  // A relay copies on one thread, and more flows would only cost it descriptors.
  if (!is_relayed && host_of_[peer] != host_) {
    chosen.connections = std::max(chosen.connections, flows_);
  }
  chosen.address = address_of(is_relayed ? leaders_[way.relay] : peer);
  if (way.kind != Path::Kind::IsDialled) chosen.lane = lane_to(chosen.address);
  if (is_relayed) {
    chosen.relay_port = offers_[leaders_[way.relay]].port;
    chosen.connections = std::min(chosen.connections, connections_at_relay(way.relay));
    chosen.lane += " through " + name_of(way.relay);
  }
  return chosen;
}

void Survey::make_paths() {
  RouterOptions& router = options_.router;
  for (std::size_t peer = 0; peer < offers_.size(); ++peer) {
    const Path& chosen = router.paths.emplace_back(path_to(peer));
    if (!is_leader() || host_of_[peer] == host_ || leaders_[host_of_[peer]] != peer) continue;
    const std::string way = chosen.kind == Path::Kind::IsDialled
                                ? "tcp, which that host opens"
                                : chosen.lane + " to " + chosen.address.to_string();
    network_.notes.push_back(
        "messages to the host of rank " + std::to_string(peer) + " travel over " +
        (chosen.is_rdma ? "RDMA" : way + "; connections: " + std::to_string(chosen.connections)));
  }
  network_.relays = is_leader() && relayed_pairs_[host_] > 0;
  if (network_.relays) {
    (void)connections_at_relay(host_);
    start_relay(context_, port_->release(), control::join_key(router.secret, router.job),
                router.sockets.tcp);
  }
  port_.reset();
}

}  // namespace

std::vector<std::byte> survey_wish(const SurveyOptions& options) {
  return std::vector<std::byte>(options.is_local ? 0 : 1);
}

Network survey_network(boost::asio::io_context& context, ControlPlane& control, int rank,
                       const SurveyOptions& options) try {
  return Survey(context, control, rank, options).run();
} catch (const Error& error) {
  const Status& cause = error.status();
  control.report(cause.origin().empty() ? cause.at("rank " + std::to_string(rank) + ", joining")
                                        : cause);
  throw;
}

}  // namespace tersum::transport
