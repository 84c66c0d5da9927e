// The agreement on members and steps, in simulation. More seeds: --gtest_shuffle --gtest_repeat=100
#include <gtest/gtest.h>

#include "elastic/world.hpp"
#include "tersum/error.hpp"

namespace tersum::test {
namespace {

using namespace elastic;

bool makes_steps(World& world, std::size_t steps) {
  const std::size_t goal = world.steps() + steps;
  for (int moves = 0; moves < 30'000 && world.steps() < goal; ++moves) world.move();
  return world.steps() >= goal;
}

TEST(ElasticSimulation, KeepsOneHistoryInAnyOrderOfFailures) {
#ifdef __SANITIZE_ADDRESS__
  constexpr std::uint64_t kSeeds = 200;
#else
  constexpr std::uint64_t kSeeds = 2000;
#endif
  const auto turn = GTEST_FLAG_GET(shuffle) ? testing::UnitTest::GetInstance()->random_seed() : 0;
  const std::uint64_t first = kSeeds * static_cast<std::uint64_t>(turn);
  std::size_t handed_on = 0, repeated = 0, refused = 0, went_on = 0;
  for (std::uint64_t seed = first; seed < first + kSeeds; ++seed) {
    SCOPED_TRACE("seed " + std::to_string(seed));
    World world(seed);
    const std::size_t ranks = 2 + world.draw(4);
    for (std::size_t rank = 1; rank < ranks; ++rank) world.start();
    while (world.members() < ranks) ASSERT_TRUE(makes_steps(world, 1));
    for (std::size_t faults = 1 + world.draw(8); faults > 0; --faults) {
      for (std::size_t moves = world.draw(world.draw(2) == 0 ? 60 : 600); moves > 0; --moves)
        world.move();
      world.disturb();
    }
    for (std::size_t moves = world.draw(1500); moves > 0; --moves) world.move();
    world.heal();
    const bool goes_on = makes_steps(world, 4);
    ASSERT_TRUE(goes_on || !world.must_go_on());
    went_on += goes_on ? 1 : 0;
    handed_on += world.handed_on;
    repeated += world.repeated;
    refused += world.refused;
  }
  EXPECT_GT(went_on, kSeeds * 2 / 3);
  EXPECT_GT(std::min({handed_on, repeated, refused}), kSeeds / 50);
}

TEST(ElasticAgreement, SaysThatThePredecessorOfANewcomerIsMissing) {
  Report survivor, newcomer;
  survivor.id = 2;
  survivor.job = 1;
  survivor.address = "second:1";
  survivor.stance = Stance::InStep;
  survivor.hears = {3};
  survivor.formed = std::make_shared<Epoch>(Epoch{1, {{1, 0, "first:1"}, {2, 0, "second:1"}}, {}});
  newcomer.id = 3;
  newcomer.address = "first:1";
  Agreement agreement(newcomer, false);
  agreement.receive(std::make_shared<Report>(survivor));
  EXPECT_NE(agreement.obstacle().find("had this rank's address has vanished"), std::string::npos);
}

/// Processes whose messages all take one round.
class Lockstep {
 public:
  explicit Lockstep(std::size_t count) {
    for (Id id = 1; id <= count; ++id) {
      Report own;
      own.id = id;
      all.emplace(id, Agreement(own, id == 1));
    }
    while (members() < count) (void)regroup();
  }

  std::size_t members() const { return all.begin()->second.latest()->seats.size(); }

  /// Returns the rounds until all members have accepted a new epoch; 0 if they do not.
  int regroup() {
    for (auto& [id, one] : all)
      if (!one.report().seeks()) one.seek(Stance::BetweenSteps);
    for (int rounds = 1; rounds <= 8; ++rounds) {
      round();
      const EpochPtr epoch = all.begin()->second.report().epoch();
      const auto has_it = [&](const Seat& seat) {
        return all.at(seat.id).report().epoch() == epoch;
      };
      if (!epoch || !std::ranges::all_of(epoch->seats, has_it)) continue;
      for (const Seat& seat : epoch->seats) all.at(seat.id).confirm();
      round();
      return rounds;
    }
    return 0;
  }

  void remove(Id victim, bool is_known_to_be_dead) {
    const auto last = std::make_shared<const Report>(all.at(victim).report());
    all.erase(victim);
    for (auto& [id, one] : all) is_known_to_be_dead ? one.bury(last) : one.lose(victim);
  }

  std::map<Id, Agreement> all;

 private:
  void round() {
    std::vector<ReportPtr> reports;
    for (auto& [id, one] : all) reports.push_back(std::make_shared<const Report>(one.report()));
    for (auto& [id, one] : all) {
      for (const ReportPtr& report : reports) one.receive(report);
      one.advance([](const Epoch&) { return "ticket"; }, false);
    }
  }
};

TEST(ElasticAgreement, SixtyFourRanksOutliveTheOldestInTwoRounds) {
  Lockstep job(64);
  job.remove(1, true);
  EXPECT_EQ(job.regroup(), 2);
  EXPECT_EQ(job.members(), 63u);
}

TEST(ElasticAgreement, HalfGoOnOnlyWithTheOldest) {
  for (const Id first : {Id{1}, Id{3}}) {
    Lockstep job(4);
    job.remove(first, false);
    job.remove(first + 1, false);
    EXPECT_EQ(job.regroup() > 0, first == 3);
  }
}

TEST(ElasticAgreement, TheLastOneGoesOnIfTheOthersAreKnownToBeDead) {
  Lockstep job(4);
  for (const Id victim : {Id{1}, Id{2}, Id{3}}) job.remove(victim, true);
  EXPECT_GT(job.regroup(), 0);
  EXPECT_EQ(job.members(), 1u);
}

TEST(ElasticAgreement, ReportsComeThroughTheirBytes) {
  Lockstep job(3);
  const std::string bytes = encode(job.all.at(2).report());
  const Report report = decode_report(bytes);
  EXPECT_EQ(report.hears, (std::vector<Id>{1, 3}));
  EXPECT_EQ(report.formed->seats.size(), 3u);
  EXPECT_EQ(encode(report), bytes);
  for (std::size_t cut = 0; cut < bytes.size(); ++cut)
    EXPECT_THROW((void)decode_report(bytes.substr(0, cut)), Error);
}

}  // namespace
}  // namespace tersum::test
