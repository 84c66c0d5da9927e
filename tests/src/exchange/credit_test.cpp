// The credit that follows the link: which exchanges have it, and that it changes no bit.
#include <gtest/gtest.h>

#include <memory>
#include <string>
#include <utility>

#include "src/exchange/exchange_plan.hpp"
#include "src/exchange_support.hpp"
#include "transport/emulated/emulated_transport.hpp"

namespace tersum::test {
namespace {

bool follows_link(const std::string& hosts, const Config& config, const ExchangeOptions& options,
                  MemoryType memory = MemoryType::Host) {
  const World world = make_hosts(hosts, config);
  Gradient only = gradient("w", 1000);
  only.memory = memory;
  return ExchangePlan(*world[0].state(), {only}, options).link_credit.has_value();
}

TEST(CreditOfTheLink, IsForExchangesBetweenHostsInWhichSlicesOvertake) {
  EXPECT_TRUE(follows_link("ab", quiet(), {}));
  EXPECT_TRUE(follows_link("aabb", quiet(), {}, MemoryType::Cuda));
  EXPECT_FALSE(follows_link("aa", quiet(), {}));
  ExchangeOptions fifo;
  fifo.policy = "fifo";
  EXPECT_FALSE(follows_link("ab", quiet(), fifo));
}

TEST(CreditOfTheLink, YieldsToOneThatIsSet) {
  ExchangeOptions options;
  options.credit_bytes = 8 << 20;
  EXPECT_FALSE(follows_link("ab", quiet(), options));
  Config on_hosts = quiet(), on_devices = quiet();
  on_hosts.credit_bytes = on_devices.device_credit_bytes = 8 << 20;
  EXPECT_FALSE(follows_link("ab", on_hosts, {}));
  EXPECT_TRUE(follows_link("ab", on_hosts, {}, MemoryType::Cuda));
  EXPECT_TRUE(follows_link("ab", on_devices, {}));
  EXPECT_FALSE(follows_link("ab", on_devices, {}, MemoryType::Cuda));
}

// However late threads run: the link is never fast, and twice the model is less than all credit.
TEST(CreditOfTheLink, FallsOnASlowLinkAndKeepsEveryBit) {
  constexpr std::uint64_t kStepsWithChanges = 2 * scheduler::LinkCredit::kRounds + 1;
  const Model model = {gradient("a", 20'000, DType::Float32, 0),
                       gradient("b", 30'001, DType::Float32, 1)};
  const auto slow = [](int /*rank*/, std::unique_ptr<transport::Transport> carrier) {
    return transport::make_emulated_transport(std::move(carrier), transport::parse_link("100mbit"));
  };
  Config talkative = quiet();
  talkative.log = "debug";
  for (const auto& [hosts, policy] :
       {std::pair{"abc", "priority"}, {"abc", "dear"}, {"aabb", "priority"}}) {
    SCOPED_TRACE(std::string(hosts) + ", " + policy);
    ExchangeOptions options = compressing("qint:bits=4+ef");
    options.policy = policy;
    testing::internal::CaptureStderr();
    World world = make_hosts(hosts, talkative, slow);
    const auto results = train(world, model, options, kStepsWithChanges);
    world.clear();
    EXPECT_NE(testing::internal::GetCapturedStderr().find("has a credit of"), std::string::npos);
    options.credit_bytes = 8 << 20;
    world = make_hosts(hosts);
    EXPECT_TRUE(results == train(world, model, options, kStepsWithChanges));
  }
}

}  // namespace
}  // namespace tersum::test
