// Compressed all-reduces on peer memory; ranks are threads of one process, which share GPUs if need
// be.
#include <gtest/gtest.h>

#include <chrono>
#include <cstdlib>
#include <functional>
#include <stdexcept>
#include <string>

#include "cuda/compressed/plan.hpp"
#include "cuda/compressed_support.hpp"
#include "cuda/core/device.hpp"
#include "cuda/core/error.hpp"
#include "harness/marks.hpp"
#include "simgpu/sized.hpp"
#include "src/device_queues.hpp"

namespace tersum::gpu::test {
namespace {

using std::chrono::milliseconds;

PeerSettings test_settings() {
  PeerSettings settings;
  settings.timeout = milliseconds(sized(4'000, 60'000));
  settings.staging_bytes = std::size_t{1} << 20;
  settings.cell_blocks = 16;  // ranks that share a GPU must fit on it together
  settings.push_blocks = 16;
  return settings;
}

class CompressedTest : public testing::Test {
 protected:
  void SetUp() override {
    if (!has_device()) GTEST_SKIP() << "no GPU";
    devices_ = static_cast<int>(devices().size());
  }

  void in_ranks(int size, const std::function<void(CompressedRank&)>& body,
                const PeerSettings& settings = test_settings()) {
    CompressedSettings compressed;
    compressed.blocks = 40;
    run_threads(size, [&](const RankRole& role) {
      CompressedRank rank(role, devices_, settings, compressed);
      body(rank);
      rank.stream().synchronize();
      // After this nobody's kernels use anybody's memory any more.
      const std::byte good{static_cast<unsigned char>(rank.peers().status().is_ok())};
      bool all_good = true;
      for (const auto& blob : role.all_gather(std::span(&good, 1))) {
        all_good = all_good && blob[0] == std::byte{1};
      }
      if (!all_good) return;
      rank.communicator().close();
      rank.peers().close();
    });
  }

  int devices_ = 1;
};

class CompressedOfRanks : public CompressedTest, public testing::WithParamInterface<int> {};

MARK_BUT(kLong, "2");
TEST_P(CompressedOfRanks, GivesTheHostsBitsForEveryMethod) {
  in_ranks(GetParam(), [](CompressedRank& rank) {
    for (const char* spec : {"fp16",
                             "bf16",
                             "fp16+ef",
                             "qint:bits=8",
                             "qint:bits=4",
                             "lean:bits=2",
                             "qint:bits=2",
                             "qint:bits=3",
                             "qint:bits=5",
                             "qint:bits=6",
                             "qint:bits=7",
                             "qint:bits=4,block=128",
                             "qint:bits=8,block=32",
                             "qint:bits=4,block=64",
                             "qint:bits=4,block=1024",
                             "qint:bits=4,block=256",
                             "qint:bits=4+ef",
                             "qint:bits=8,rounding=stochastic",
                             "qint:bits=2,rounding=stochastic",
                             "qint:bits=3,rounding=stochastic+ef",
                             "sign",
                             "sign+ef",
                             "sign:block=32",
                             "sign:block=1024+ef",
                             "sign:block=64",
                             "sign:block=128",
                             "sign:block=256"}) {
      for (const std::size_t count : {0u, 1u, 7u, 511u, 512u, 513u, sized(20'000u, 5'000)}) {
        CompressedCase test{spec, count};
        test.steps = 2;
        test.op = count % 2 == 0 ? ReduceOp::Sum : ReduceOp::Average;
        rank.check(test);
      }
    }
  });
}

MARK(kLong);
TEST_P(CompressedOfRanks, TakesLargeTensorsThroughSmallQueues) {
  in_ranks(GetParam(), [](CompressedRank& rank) {
    for (const char* spec :
         {"fp16", "qint:bits=8+ef", "qint:bits=4,rounding=stochastic", "sign+ef"}) {
      CompressedCase test{spec, sized(1u << 20, 1u << 18) + 3};
      test.steps = 2;
      rank.check(test);
    }
  });
}

MARK(kLong);
TEST_P(CompressedOfRanks, TakesTensorsAtAnyAddressAndInPlace) {
  in_ranks(GetParam(), [](CompressedRank& rank) {
    for (const char* spec : {"bf16", "qint:bits=4+ef", "sign"}) {
      for (std::size_t shift = 0; shift < 4; ++shift) {
        CompressedCase test{spec, sized(70'001u, 20'001)};
        test.shift = shift;
        test.in_place = true;
        rank.check(test);
      }
    }
  });
}

MARK_BUT(kLong, "2");
TEST_P(CompressedOfRanks, PassesOnWhatIsNotFinite) {
  in_ranks(GetParam(), [](CompressedRank& rank) {
    for (const char* spec : {"fp16+ef", "bf16", "qint:bits=8+ef", "qint:bits=4,block=32",
                             "qint:bits=4,rounding=stochastic", "sign+ef"}) {
      for (const char* input :
           {"nonfinite", "denormals", "huge", "zeros", "ties", "constant", "nan"}) {
        CompressedCase test{spec, 5'000, input};
        test.steps = 2;
        rank.check(test);
      }
    }
  });
}

MARK(kLong);
TEST_P(CompressedOfRanks, ComposesWhatOneKernelCannotDo) {
  in_ranks(GetParam(), [](CompressedRank& rank) {
    for (const char* spec :
         {"qint:bits=4,block=96+ef", "qint:bits=8,block=2048,rounding=stochastic",
          "sign:block=4096+ef", "qint:bits=4+ef+momentum=0.9", "fp16+ef+momentum=0.5",
          "randomk:ratio=0.1", "randomk:ratio=0.1,scale=none+ef"}) {
      for (const std::size_t count : {1u, 95u, 97u, sized(30'000u, 10'000)}) {
        CompressedCase test{spec, count};
        test.steps = 3;
        test.op = count % 2 == 0 ? ReduceOp::Average : ReduceOp::Sum;
        rank.check(test);
      }
    }
  });
}

MARK(kLong);
TEST_P(CompressedOfRanks, MergesWhatIsSparse) {
  in_ranks(GetParam(), [](CompressedRank& rank) {
    for (const char* spec : {"topk:ratio=0.01", "topk:ratio=0.05+ef", "topk:k=7+ef+momentum=0.9",
                             "topk:ratio=0.8+ef", "topk:ratio=1"}) {
      for (const std::size_t count : {0u, 1u, 7u, 511u, 20'000u, sized(1u << 20, 1u << 15) + 3}) {
        for (const bool in_place : {false, true}) {
          if (sized(false, in_place == (count % 2 == 0))) continue;
          CompressedCase test{spec, count};
          test.steps = sized(3, 2);
          test.in_place = in_place;
          test.shift = count % 3;
          test.op = in_place ? ReduceOp::Average : ReduceOp::Sum;
          rank.check(test);
        }
      }
    }
  });
}

INSTANTIATE_TEST_SUITE_P(Ranks, CompressedOfRanks, testing::Values(1, 2, 3, 4),
                         testing::PrintToStringParamName());

MARK(kLong);
TEST_F(CompressedTest, TwoCommunicatorsRunAtOnce) {
  run_threads(2, [&](const RankRole& role) {
    CompressedRank first(role, devices_, test_settings(), {40});
    CompressedRank second(role, devices_, test_settings(), {40});
    const CompressedMethod method(make_compressor("qint:bits=4"));
    CompressedSlice slice;
    slice.count = sized(300'000, 30'000);
    slice.context.rank = static_cast<std::uint32_t>(role.rank);
    for (int i = 0; i < sized(100, 20); ++i) {  // the ranks submit to the two in different order
      for (CompressedRank* rank :
           {role.rank == 0 ? &first : &second, role.rank == 0 ? &second : &first}) {
        slice.input = rank->input();
        slice.output = rank->output();
        rank->communicator().all_reduce(method, slice, ReduceOp::Sum, rank->stream());
      }
    }
    first.stream().synchronize();
    second.stream().synchronize();
    first.check({"qint:bits=4", 10'000});
    second.check({"sign", 10'000});
    for (CompressedRank* rank : {&second, &first}) {
      rank->communicator().close();
      rank->peers().close();
    }
  });
}

TEST_F(CompressedTest, ASilentRankEndsTheOthersWithTimeout) {
  PeerSettings settings = test_settings();
  settings.timeout = milliseconds(200);
  in_ranks(
      2,
      [](CompressedRank& rank) {
        if (rank.rank() == 1) return rank.peers().abort();  // never comes
        const CompressedMethod method(make_compressor("qint:bits=4"));
        CompressedSlice slice;
        slice.input = rank.input();
        slice.output = rank.output();
        slice.count = 500'000;
        for (int i = 0; i < 20; ++i) {
          rank.communicator().all_reduce(method, slice, ReduceOp::Sum, rank.stream());
        }
        rank.stream().synchronize();
        EXPECT_EQ(rank.peers().status().code(), Code::Timeout);
        EXPECT_EQ(rank.peers().status().rank(), 1);
        rank.write(rank.input(), Floats(100, 1.0f));  // the context still works
      },
      settings);
}

TEST_F(CompressedTest, AbortEndsWhatRuns) {
  in_ranks(2, [](CompressedRank& rank) {
    if (rank.rank() == 0) {
      const CompressedMethod method(make_compressor("sign"));
      CompressedSlice slice;
      slice.input = rank.input();
      slice.output = rank.output();
      slice.count = 500'000;
      rank.communicator().all_reduce(method, slice, ReduceOp::Sum, rank.stream());
      EXPECT_FALSE(rank.stream().is_done());
    }
    rank.peers().abort();
    rank.stream().synchronize();
    if (rank.rank() == 0) {
      EXPECT_EQ(rank.peers().status().code(), Code::Aborted);
    }
  });
}

// Without a GPU, too.

MARK(kLong);
TEST(CompressedPlan, SharesOutWholeBlocksEvenly) {
  for (const std::size_t count : {0u, 1u, 511u, 512u, 513u, 5'000u, 1u << 20}) {
    for (int ranks = 1; ranks <= kMaxPeers; ++ranks) {
      std::uint64_t begin[kMaxPeers + 1];
      share_out(count, 512, ranks, begin);
      EXPECT_EQ(begin[0], 0u);
      EXPECT_EQ(begin[ranks], count);
      for (int r = 0; r < ranks; ++r) {
        EXPECT_LE(begin[r], begin[r + 1]);
        EXPECT_TRUE(begin[r] % 512 == 0 || begin[r] == count);
        EXPECT_LE(begin[r + 1] - begin[r], begin[1]);
      }
    }
  }
}

MARK(kLong);
TEST(CompressedPlan, FindsTheFormOfEveryMethod) {
  using Form = CompressedMethod::Form;
  const auto form = [](const char* spec) { return CompressedMethod(make_compressor(spec)).form(); };
  EXPECT_EQ(form("fp16+ef"), Form::Fused);
  EXPECT_EQ(form("qint:bits=4,block=512,rounding=stochastic+ef"), Form::Fused);
  EXPECT_EQ(form("sign:block=32"), Form::Fused);
  EXPECT_EQ(form("sign:block=96"), Form::Composed);
  EXPECT_EQ(form("qint:bits=4,block=1024"), Form::Composed);
  EXPECT_EQ(form("qint:bits=4+ef+momentum=0.9"), Form::Composed);
  EXPECT_EQ(form("randomk:ratio=0.1"), Form::Linear);
  EXPECT_EQ(form("topk:ratio=0.1+ef"), Form::Sparse);
  EXPECT_THROW(form("none"), Error);
}

MARK(kLong);
TEST(CompressedPlan, FeedsBackSumsThatAreEncodedAgain) {
  const auto feeds_back = [](const char* spec) {
    return CompressedMethod(make_compressor(spec)).feeds_back_sums();
  };
  EXPECT_TRUE(feeds_back("qint:bits=4+ef"));
  EXPECT_TRUE(feeds_back("sign+ef+momentum=0.9"));
  EXPECT_FALSE(feeds_back("qint:bits=4"));
  EXPECT_TRUE(feeds_back("qint:bits=4,rounding=stochastic+ef"));
  EXPECT_TRUE(feeds_back("fp16+ef"));
  EXPECT_TRUE(feeds_back("bf16+ef+momentum=0.9"));
  EXPECT_FALSE(feeds_back("fp16"));
  EXPECT_FALSE(feeds_back("topk:ratio=0.1+ef"));
}

MARK(kLong);
TEST(CompressedPlan, DividesAveragesExactly) {
  const CompressedMethod method(make_compressor("qint:bits=4"));
  CompressedSlice slice;
  slice.count = 3'000;
  EXPECT_EQ(plan_tiles(method, slice, ReduceOp::Average, 4).factor, 0.25f);
  EXPECT_EQ(plan_tiles(method, slice, ReduceOp::Average, 4).divisor, 1.0f);
  EXPECT_EQ(plan_tiles(method, slice, ReduceOp::Average, 3).divisor, 3.0f);
  EXPECT_EQ(plan_tiles(method, slice, ReduceOp::Sum, 3).divisor, 1.0f);
  EXPECT_EQ(plan_tiles(method, slice, ReduceOp::Sum, 2).runs, 3u);
}

}  // namespace
}  // namespace tersum::gpu::test
