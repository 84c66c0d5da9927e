// The order and the credit of slices that have an owner.
#include "scheduler/owners.hpp"

#include <gtest/gtest.h>

#include <vector>

namespace tersum::scheduler {
namespace {

using Hosts = std::vector<std::vector<int>>;
using Slices = std::vector<OwnedSlice>;

TEST(Owners, TakeTurnsHostAfterHost) {
  const Slices slices{{0, 0, 10}, {1, 0, 10}, {2, 0, 10}, {3, 0, 10}, {0, 0, 10}};
  EXPECT_EQ(let_owners_take_turns(slices, Hosts{{0, 1}, {2, 3}}), (std::vector{0, 2, 1, 3, 4}));
}

TEST(Owners, TakeTurnsByBytes) {
  const Slices slices{{0, 0, 25}, {0, 0, 25}, {1, 0, 10}, {1, 0, 10}, {1, 0, 10}, {1, 0, 10}};
  EXPECT_EQ(let_owners_take_turns(slices, Hosts{{0}, {1}}), (std::vector{0, 4, 1, 2, 3, 5}));
}

TEST(Owners, PrioritiesOnlyOrderTheSlicesOfOneOwner) {
  const Slices slices{{0, 9, 10}, {0, 8, 10}, {1, 1, 10}, {1, 0, 10}};
  EXPECT_EQ(let_owners_take_turns(slices, Hosts{{0}, {1}}), (std::vector{2, 0, 3, 1}));
}

TEST(Owners, ASliceThatIsOnlySentCountsByItsTimeOnTheLink) {
  const Hosts five{{0}, {1}, {2}, {3}, {4}};
  EXPECT_EQ(charge_of(1000, 130, five), 250u);
  EXPECT_EQ(charge_of(1000, 300, five), 300u);
  EXPECT_EQ(charge_of(1000, std::nullopt, five), 1000u);
}

TEST(Owners, SlicesCountInFullWhereAHostHasSeveralRanks) {
  EXPECT_EQ(charge_of(1000, 130, Hosts{{0, 1}, {2}, {3}, {4}}), 1000u);
  EXPECT_EQ(charge_of(1000, 130, Hosts{{0}}), 1000u);
}

}  // namespace
}  // namespace tersum::scheduler
