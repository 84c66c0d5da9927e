// The ways between hosts, and what limits them. tests/cluster tries them on networks.
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <thread>

#include "transport/base/network_interfaces.hpp"
#include "transport/control/frames.hpp"
#include "transport/control/ticket.hpp"
#include "transport/liar.hpp"
#include "transport/paths/plan.hpp"
#include "transport/paths/probes.hpp"
#include "transport/paths/relay.hpp"
#include "transport/support.hpp"
#include "transport/ucx/rdma_ports.hpp"

namespace tersum::transport::testing {
namespace {

const boost::asio::ip::address kLoopback = boost::asio::ip::address_v4::loopback();

TEST(Paths, FollowFromWhoReachesWhom) {
  constexpr Finding kNo{}, kYes{1, 0, 800}, kRdma{0, 1, 0};
  // Host 1 is public. Hosts 0 and 2 are behind NAT. Host 3 shares a fabric with host 2 alone.
  const Findings found{{kNo, kYes, kNo, kNo},
                       {kNo, kNo, kNo, kRdma},
                       {kNo, kYes, kNo, kRdma},
                       {kNo, kNo, kRdma, kNo}};
  const auto way = [&](std::size_t from, std::size_t to) {
    return path_between(found, from, to).value_or(HostPath{.relay = 99});
  };
  EXPECT_EQ(way(0, 1).kind, Path::Kind::DialsBoth);
  EXPECT_EQ(way(1, 0).kind, Path::Kind::IsDialled);
  EXPECT_DOUBLE_EQ(way(1, 0).round_trip_seconds, 0.08);
  EXPECT_EQ(way(2, 0).kind, Path::Kind::Relayed);
  EXPECT_EQ(way(2, 0).relay, 1u);
  EXPECT_TRUE(way(3, 2).is_rdma);
  EXPECT_FALSE(path_between(found, 1, 3)) << "RDMA in one direction is no path";
}

TEST(Paths, GetAConnectionForEveryTwoMegabytesInFlight) {
  EXPECT_EQ(connections_for(0), 1);
  EXPECT_EQ(connections_for(100e6 / 8 * 0.08), 1);
  EXPECT_EQ(connections_for(1e9 / 8 * 0.079), 5);
  EXPECT_EQ(connections_for(1e30), kMostConnections);
}

TEST(Paths, ShareTheFlowsOfAHostAmongItsPairsOfRanks) {
  EXPECT_EQ(connections_to_fill_link(1, 8), 1);
  EXPECT_EQ(connections_to_fill_link(2, 1), 12);
  EXPECT_EQ(connections_to_fill_link(2, 8), 4);
  EXPECT_EQ(connections_to_fill_link(4, 4), 3);
  EXPECT_EQ(connections_to_fill_link(64, 1), 1);
}

TEST(Probes, PassOverAnAddressWhereSomebodyElseAnswers) {
  boost::asio::io_context context;
  Descriptor listener = listen_in(kLoopback, {});
  HostOffer host;
  host.identity = control::random_nonce();
  host.port = local_endpoint(listener.get()).port();
  host.add(boost::asio::ip::make_address("127.0.0.2"));
  host.add(kLoopback);
  HostOffer twin = host;  // at another site, with the same private address
  twin.identity = control::random_nonce();
  const auto port = ProbedPort::open(context, std::move(listener), host.identity);
  const auto results = probe_hosts(context, std::array<const HostOffer*, 2>{&host, &twin}, {});
  EXPECT_EQ(results[0].finding.address, 2);
  EXPECT_FALSE(results[1].finding.answers());
  EXPECT_THAT(results[1].tried, ::testing::ContainsRegex("refused; 127.0.0.1.*somebody else"));
}

TEST(Relay, CarriesEncryptedMessagesAndShowsStrangersOut) {
  boost::asio::io_context context;
  Descriptor listener = listen_in(kLoopback, {});
  SocketAddress relay;
  relay.ip = {127, 0, 0, 1};
  relay.port = local_endpoint(listener.get()).port();
  start_relay(context, std::move(listener), control::join_key(kSecret, {}), {});
  std::thread thread([&] { context.run(); });

  const Descriptor stranger = connect_to(relay);
  const Hello guess;
  EXPECT_TRUE(write_small(stranger.get(), &guess, sizeof(guess)));
  std::array<std::byte, 1000> heard{};
  EXPECT_EQ(::recv(stranger.get(), heard.data(), heard.size(), MSG_WAITALL), sizeof(Challenge));

  const Path path{Path::Kind::Relayed, kLoopback, relay.port, 3, false, "relayed"};
  SocketOptions options;
  options.secret = kSecret;
  options.encrypt = true;
  options.paths.assign(2, path);
  Job job(factory_of("relayed", [&](int) { return make_socket_transport(options); }), 2);
  expect_delivery(job, 0, 1);
  expect_delivery(job, 1, 0);
  EXPECT_EQ(job[0].route(1), "relayed");
  context.stop();
  thread.join();
}

TEST(RateLimit, GivesTurnsAtItsRateAndSavesUpLittle) {
  using std::chrono::milliseconds;
  RateLimit limit(1e6);
  const auto now = RateLimit::Clock::now();
  const auto first = limit.reserve(500'000, now);
  EXPECT_EQ(now - first, milliseconds(10));
  EXPECT_EQ(limit.reserve(250'000, now) - first, milliseconds(500));
  EXPECT_EQ(limit.reserve(1, now) - first, milliseconds(750));
}

TEST(RateLimit, LosesNothingOfWhatItCuts) {
  for (const bool encrypt : {false, true}) {
    SocketOptions options;
    options.secret = kSecret;
    options.encrypt = encrypt;
    options.settings.rate_limit = std::make_shared<RateLimit>(10e6);
    Job job(factory_of("limited", [&](int) { return make_socket_transport(options); }), 2);
    expect_delivery(job);
  }
}

TEST(PortRange, IsReadOrRefused) {
  EXPECT_EQ(parse_port_range("29500-29599").count(), 100);
  EXPECT_EQ(parse_port_range("7").count(), 1);
  EXPECT_EQ(ports_after(65530).count(), 5);
  for (const char* wrong : {"0-5", "9-8", "1-65536", "a", "1-", "-1", "1,2", "1 - 2"}) {
    EXPECT_THROW(parse_port_range(wrong), Error) << wrong;
  }
}

TEST(PortRange, ThatIsFullIsAnErrorOnlyIfItIsRequired) {
  const Descriptor taken = listen_in(kLoopback, {});
  const std::uint16_t port = local_endpoint(taken.get()).port();
  EXPECT_NE(local_endpoint(listen_in(kLoopback, {port, port, false}).get()).port(), port);
  EXPECT_THROW(listen_in(kLoopback, {port, port, true}), Error);
}

TEST(Ticket, HasSeveralAddresses) {
  const Ticket ticket = read_ticket("gateway.example,[fd00::1],10.0.0.1:29599/abc");
  EXPECT_THAT(ticket.hosts, ::testing::ElementsAre("gateway.example", "fd00::1", "10.0.0.1"));
  EXPECT_EQ(ticket.port, 29599);
  EXPECT_NE(ticket.run(), read_ticket("10.0.0.1:29599/abd").run());
  for (const char* wrong : {"a,:1/s", "a,b/s", "a:1/", ",a:1/s", "a:x/s"}) {
    EXPECT_THROW(read_ticket(wrong), Error) << wrong;
  }
}

TEST(Interfaces, AreChosenInTheSyntaxOfNccl) {
  using control::place_in;
  EXPECT_EQ(place_in("eth", "eth1"), 0);
  EXPECT_EQ(place_in("ib,eth1:7", "eth10"), 1);
  EXPECT_EQ(place_in("=ib0,,eth1", "eth1"), 2);
  EXPECT_EQ(place_in("^docker,lo", "eth1"), 0);
  EXPECT_EQ(place_in("^=eth1", "eth10"), 0);
  for (const char* list : {"", ",", "=", "ib", "=eth", "^eth", "^=lo,eth10", "eth100"})
    EXPECT_EQ(place_in(list, "eth10"), std::nullopt) << list;
}

TEST(RdmaPorts, AreTheActiveOnesOfTheInterface) {
  namespace fs = std::filesystem;
  const fs::path sysfs = fs::temp_directory_path() / ("tersum-sysfs-" + std::to_string(::getpid()));
  const auto write = [&](const std::string& file, const std::string& line) {
    const fs::path path = sysfs / "class/infiniband" / file;
    fs::create_directories(path.parent_path());
    std::ofstream(path) << line << '\n';
  };
  EXPECT_THAT(rdma_ports("", sysfs), ::testing::IsEmpty());
  write("mlx5_0/ports/1/state", "4: ACTIVE");
  write("mlx5_0/device/net/ib0/mtu", "4092");
  write("mlx5_1/ports/1/state", "1: DOWN");
  write("rxe0/ports/1/state", "4: ACTIVE");
  write("rxe0/ports/1/gid_attrs/ndevs/0", "eth1");
  EXPECT_THAT(rdma_ports("", sysfs), ::testing::ElementsAre("mlx5_0:1", "rxe0:1"));
  EXPECT_THAT(rdma_ports("ib0", sysfs), ::testing::ElementsAre("mlx5_0:1"));
  EXPECT_THAT(rdma_ports("eth1", sysfs), ::testing::ElementsAre("rxe0:1"));
  EXPECT_THAT(rdma_ports("eth0", sysfs), ::testing::IsEmpty());
  fs::remove_all(sysfs);
}

/// A host with four active ports, and a file of NCCL's settings.
class RdmaUnderNccl : public ::testing::Test {
 protected:
  using Variables = std::vector<std::pair<const char*, const char*>>;

  RdmaUnderNccl() {
    for (const char* port :
         {"mlx5_1/ports/1", "mlx5_1/ports/2", "mlx5_10/ports/1", "rxe0/ports/1"}) {
      std::filesystem::create_directories(folder_ / "class/infiniband" / port);
      std::ofstream(folder_ / "class/infiniband" / port / "state") << "4: ACTIVE\n";
    }
    std::filesystem::create_directories(folder_ / "class/infiniband/rxe0/device/net/eth1");
  }
  ~RdmaUnderNccl() override { std::filesystem::remove_all(folder_); }

  /// Returns the chosen ports, or why there are none.
  std::string chosen(const Variables& variables, const std::string& interface = {}) const {
    ::setenv("NCCL_CONF_FILE", file_.c_str(), 1);
    for (const auto& [name, value] : variables) ::setenv(name, value, 1);
    const RdmaChoice choice = choose_rdma_ports(interface, folder_);
    for (const auto& [name, value] : variables) ::unsetenv(name);
    ::unsetenv("NCCL_CONF_FILE");
    std::string text = choice.obstacle;
    for (const std::string& port : choice.ports) text += (text.empty() ? "" : " ") + port;
    return text;
  }

  /// Returns what UCX is told for a port.
  std::string settings(const Variables& variables, int traffic_class = 0) const {
    ::setenv("NCCL_CONF_FILE", file_.c_str(), 1);
    for (const auto& [name, value] : variables) ::setenv(name, value, 1);
    std::string text;
    for (const auto& [key, value] : rdma_settings({"mlx5_1:1"}, traffic_class, folder_))
      text += key + "=" + std::to_string(value) + " ";
    for (const auto& [name, value] : variables) ::unsetenv(name);
    ::unsetenv("NCCL_CONF_FILE");
    return text;
  }

  const std::string all_ = "mlx5_1:1 mlx5_1:2 mlx5_10:1 rxe0:1";
  const std::filesystem::path folder_ =
      std::filesystem::temp_directory_path() / ("tersum-nccl-" + std::to_string(::getpid()));
  const std::filesystem::path file_ = folder_ / "nccl.conf";
};

TEST_F(RdmaUnderNccl, IsOffWhereNcclMustNotUseIt) {
  EXPECT_EQ(chosen({{"NCCL_IB_DISABLE", "0"}, {"NCCL_NET", "IB"}}), all_);
  EXPECT_EQ(chosen({{"NCCL_IB_DISABLE", "1"}}, "eth1"), "NCCL_IB_DISABLE=1 turns RDMA off");
  EXPECT_EQ(chosen({{"NCCL_NET", "SOCKET"}}), "NCCL_NET=SOCKET turns RDMA off");
  std::ofstream(file_) << "#NCCL_NET=Socket\nNCCL_IB_DISABLE=2\r\n";
  EXPECT_EQ(chosen({}), "NCCL_IB_DISABLE=2 in " + file_.string() + " turns RDMA off");
  EXPECT_EQ(chosen({{"NCCL_IB_DISABLE", "0"}}), all_);
}

TEST_F(RdmaUnderNccl, FollowsItsTrafficClassServiceLevelAndGidUnlessUcxHasItsOwn) {
  EXPECT_EQ(settings({}), "");
  std::ofstream(file_) << "NCCL_IB_TC=0x88\nNCCL_IB_SL=0\nNCCL_IB_GID_INDEX=3\n";
  EXPECT_EQ(settings({}), "GID_INDEX=3 SL=0 TRAFFIC_CLASS=136 ");
  EXPECT_EQ(settings({{"NCCL_IB_SL", "5"}}, 32), "GID_INDEX=3 SL=5 TRAFFIC_CLASS=32 ");
  EXPECT_EQ(settings({{"NCCL_IB_SL", "16"}, {"NCCL_IB_TC", "x"}, {"NCCL_IB_GID_INDEX", "-1"}}), "");
  EXPECT_EQ(settings({{"UCX_IB_TRAFFIC_CLASS", "1"}, {"UCX_RC_VERBS_SL", "1"}}), "GID_INDEX=3 ");
  std::ofstream(folder_ / "class/infiniband/mlx5_1/ports/1/link_layer") << "InfiniBand\n";
  EXPECT_EQ(settings({}), "SL=0 TRAFFIC_CLASS=136 ");
}

TEST_F(RdmaUnderNccl, TakesThePortsOfItsList) {
  const std::pair<const char*, std::string> rows[] = {
      {"", all_},
      {"mlx5_1", "mlx5_1:1 mlx5_1:2 mlx5_10:1"},
      {"=mlx5_1", "mlx5_1:1 mlx5_1:2"},
      {"mlx5:2,,rxe", "mlx5_1:2 rxe0:1"},
      {"=mlx5_1:1:0:0,rxe0::1", "mlx5_1:1 rxe0:1"},
      {"^mlx5_1", "rxe0:1"},
      {"^=mlx5_1:2,rxe0", "mlx5_1:1 mlx5_10:1"},
      {"=mlx5", "NCCL_IB_HCA==mlx5 leaves no active InfiniBand or RoCE port"}};
  for (const auto& [list, ports] : rows) EXPECT_EQ(chosen({{"NCCL_IB_HCA", list}}), ports) << list;
}

TEST_F(RdmaUnderNccl, PrefersAnInterfaceOrDevicesThatAreNamed) {
  EXPECT_EQ(chosen({{"NCCL_IB_HCA", "mlx5"}}, "eth1"), "rxe0:1");
  EXPECT_EQ(chosen({{"NCCL_IB_HCA", "rxe"}, {"UCX_NET_DEVICES", "mlx5_1:1"}}), all_);
  EXPECT_EQ(chosen({{"NCCL_IB_HCA", "rxe"}, {"UCX_NET_DEVICES", "all"}}), "rxe0:1");
}

}  // namespace
}  // namespace tersum::transport::testing
