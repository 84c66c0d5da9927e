#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include <memory>
#include <vector>

#include "scheduler/scheduler.hpp"

namespace tersum::scheduler {
namespace {

using ::testing::ElementsAre;
using ::testing::IsEmpty;

/// Two schedulers with one credit of three slices, and five ready slices each.
class SharedCreditTest : public ::testing::Test {
 protected:
  static constexpr std::size_t kSlice = 100;

  SharedCreditTest() {
    const auto shared = std::make_shared<SharedCredit>();
    later.share_credit(shared, [this] { ++wakes; });
    earlier.share_credit(shared, [] {});
    for (Scheduler* const one : {&earlier, &later})
      for (SliceId slice = 0; slice < 5; ++slice) one->on_ready(slice, 0, kSlice);
  }

  static std::vector<SliceId> started(Scheduler& scheduler) {
    std::vector<SliceId> slices;
    while (const auto grant = scheduler.next()) slices.push_back(grant->slice);
    return slices;
  }

  Scheduler earlier{{.credit_bytes = 3 * kSlice}}, later{{.credit_bytes = 3 * kSlice}};
  int wakes = 0;
};

TEST_F(SharedCreditTest, TheLaterOneGetsOneSliceAndThenWhatTheEarlierOneLeaves) {
  EXPECT_THAT(started(later), ElementsAre(0));
  EXPECT_THAT(started(earlier), ElementsAre(0, 1, 2));
  for (SliceId slice = 0; slice < 3; ++slice) earlier.on_done(slice);
  EXPECT_THAT(started(later), IsEmpty());
  EXPECT_THAT(started(earlier), ElementsAre(3, 4));
  wakes = 0;
  earlier.on_done(3);
  EXPECT_EQ(wakes, 1);
  EXPECT_THAT(started(later), ElementsAre(1));
  earlier.on_done(4);
  EXPECT_THAT(started(later), ElementsAre(2));
}

TEST_F(SharedCreditTest, TheLaterOneEndsEvenIfTheEarlierOneNeverDoes) {
  started(earlier);
  for (SliceId slice = 0; slice < 5; ++slice) {
    EXPECT_THAT(started(later), ElementsAre(slice));
    later.on_done(slice);
  }
}

TEST_F(SharedCreditTest, OneThatFailsGivesItsCreditBack) {
  started(earlier);
  started(later);
  earlier.reset();
  EXPECT_EQ(wakes, 1);
  EXPECT_THAT(started(later), ElementsAre(1, 2));
  for (SliceId slice = 0; slice < 2; ++slice) earlier.on_ready(slice, 0, kSlice);
  EXPECT_THAT(started(earlier), ElementsAre(0));  // it is the later one now
}

TEST_F(SharedCreditTest, OneThatIsDestroyedTakesNoCredit) {
  earlier = Scheduler({});
  EXPECT_THAT(started(later), ElementsAre(0, 1, 2));
}

}  // namespace
}  // namespace tersum::scheduler
