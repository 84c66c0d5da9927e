// ModelSync where all ranks meet: each method against its mathematics in one thread.
#include <array>
#include <optional>

#include "src/sync_support.hpp"

namespace tersum::test {
namespace {

void average_all(Models& models, std::uint64_t) {
  models.assign(models.size(), mean(models));
}

TEST(ModelSync, BspAveragesGradients) {
  expect_training("bsp", 3, 5, average_all, {});
}

TEST(ModelSync, LocalAveragesParametersNowAndThen) {
  expect_training("local:steps=3", 4, 8, {}, [](Models& x, std::uint64_t step) {
    if (step % 3 == 0) average_all(x, step);
  });
}

TEST(ModelSync, LocalWithADelayKeepsWhatHasBeenDoneMeanwhile) {
  for (const char* spec : {"local:steps=3,delay=2", "local:steps=3,delay=2|none",
                           "local:steps=3,delay=2;*=none", "postlocal:steps=3,delay=2,warmup=0|none",
                           "local:steps=3,delay=3|none"}) {
    Models sent;
    std::uint64_t due = 0;
    const SyncPlan plan(spec);
    SCOPED_TRACE(spec);
    expect_training(plan, 3, 12, {}, [&](Models& x, std::uint64_t step) {
      if (step == due) {
        const Floats average = mean(sent);
        for (std::size_t r = 0; r < x.size(); ++r)
          for (std::size_t i = 0; i < average.size(); ++i) x[r][i] += average[i] - sent[r][i];
      }
      if (step % 3 != 0) return;
      sent = x;
      due = step + plan.delay;
    });
  }
}

TEST(ModelSync, CompressedLocalLoadsTheStateOfReleasesThatDroppedTheStepsOfTheDelay) {
  constexpr int kRanks = 2;
  const SyncPlan plan("local:steps=4,delay=2|fp16");
  SyncPlan earlier = plan;
  earlier.carry = false;
  for (const int saved_after : {4, 5, 7}) {  // A round is in flight from step 4 to step 6.
    World world = make_world(kRanks);
    each_rank(kRanks, [&](int rank) {
      const Communicator& communicator = world[static_cast<std::size_t>(rank)];
      Trainee old(communicator, earlier), resumed(communicator, plan);
      for (int step = 0; step < saved_after; ++step) old.step();
      resumed.x = old.x;
      resumed.go_on_from(static_cast<std::uint64_t>(saved_after));
      resumed.sync.load(old.sync.save());
      resumed.sync.load(resumed.sync.save());
      const auto advance = [&](int steps) {
        for (int step = 0; step < steps; ++step) {
          old.step();
          resumed.step();
        }
      };
      advance(8 - saved_after);
      const Floats sent = resumed.x;
      advance(1);
      EXPECT_EQ(resumed.x, old.x) << saved_after;

      Floats meanwhile = resumed.x;  // The round that began in step 8 keeps steps 9 and 10.
      for (std::size_t i = 0; i < sent.size(); ++i)
        meanwhile[i] -= kLearningRate * gradient_at(rank, 10, i, meanwhile[i]) + sent[i];
      advance(1);
      std::ranges::transform(old.x, meanwhile, meanwhile.begin(), std::plus());
      EXPECT_LT(distance(resumed.x, meanwhile), 2e-5f) << saved_after;
    });
  }
}

TEST(ModelSync, PostlocalBeginsWithGradients) {
  expect_training(
      "postlocal:steps=2,warmup=3", 3, 9,
      [](Models& g, std::uint64_t step) {
        if (step <= 3) average_all(g, step);
      },
      [](Models& x, std::uint64_t step) {
        if (step > 3 && (step - 3) % 2 == 0) average_all(x, step);
      });
}

/// A common model that an outer optimizer moves; parts of it at a time.
struct Outer {
  float rate = 0.7f, momentum = 0.9f, keep = 0;
  bool nesterov = true;
  Floats common = first_parameters(0), velocity = Floats(common.size());

  void move(Models& x, const Floats& delta, std::size_t first, std::size_t last) {
    for (std::size_t i = first; i < last; ++i) {
      velocity[i] = momentum * velocity[i] + delta[i];
      common[i] -= rate * (nesterov ? delta[i] + momentum * velocity[i] : velocity[i]);
      for (Floats& own : x) own[i] = keep * own[i] + (1 - keep) * common[i];
    }
  }
  Floats delta(const Models& x) const {
    Floats way = mean(x);
    for (std::size_t i = 0; i < way.size(); ++i) way[i] = common[i] - way[i];
    return way;
  }
};

TEST(ModelSync, DilocoMovesTheCommonModelWithMomentum) {
  for (const bool nesterov : {true, false}) {
    Outer outer{.momentum = 0.8f, .nesterov = nesterov};
    const std::string spec = "diloco:steps=4,momentum=0.8,outer=";
    expect_training(spec + (nesterov ? "nesterov" : "momentum"), 3, 13, {},
                    [&](Models& x, std::uint64_t step) {
                      if (step % 4 == 0) outer.move(x, outer.delta(x), 0, x[0].size());
                    });
  }
}

TEST(ModelSync, StreamingDilocoMovesPartsBesideTheComputation) {
  SyncPlan plan("streaming-diloco:steps=6,fragments=2,delay=2,keep=0.25");
  EXPECT_EQ(plan.compressor, "mxfp4");
  plan.compressor = "";
  // By its size the first tensor is one half, and the others are the other one.
  const std::size_t half = kTensors[0];
  Outer outer{.keep = 0.25f};
  Floats first, second;
  expect_training(plan, 3, 16, {}, [&](Models& x, std::uint64_t step) {
    if (step % 6 == 5) outer.move(x, first, 0, half);
    if (step % 6 == 2 && step > 6) outer.move(x, second, half, x[0].size());
    if (step % 6 == 3) first = outer.delta(x);
    if (step % 6 == 0) second = outer.delta(x);
  });
}

TEST(ModelSync, EasgdDrawsModelsAndCommonOneNearer) {
  Floats common = first_parameters(0);
  expect_training("easgd:steps=2,rate=0.6", 3, 9, {}, [&](Models& x, std::uint64_t step) {
    if (step % 2 != 0) return;
    const Floats average = mean(x);
    for (std::size_t i = 0; i < common.size(); ++i) {
      for (Floats& own : x) own[i] -= 0.2f * (own[i] - common[i]);
      common[i] += 0.6f * (average[i] - common[i]);
    }
  });
}

TEST(ModelSync, SparselocoSendsTheLargestChangesAndOwesTheRest) {
  constexpr int kRanks = 3;
  const auto method = make_compressor("chunkedtopk");
  Floats common = first_parameters(0);
  Models owed(kRanks, Floats(common.size()));
  expect_training(
      "sparseloco:steps=3,rate=0.8,memory=0.9", kRanks, 10, {}, [&](Models& x, std::uint64_t step) {
        if (step % 3 != 0) return;
        Models sent(kRanks, Floats(common.size()));
        for (std::size_t r = 0; r < kRanks; ++r) {
          std::size_t first = 0;
          for (const std::size_t count : kTensors) {
            const std::span<float> debt = std::span(owed[r]).subspan(first, count),
                                   part = std::span(sent[r]).subspan(first, count);
            const bool small = count * sizeof(float) < Config().compress_min_bytes;
            for (std::size_t i = 0; i < count; ++i)
              debt[i] = (small ? 0 : 0.9f * debt[i]) + (common[first + i] - x[r][first + i]);
            if (small) {
              std::ranges::copy(debt, part.begin());
            } else {
              std::vector<std::byte> payload(method->max_payload_bytes(count));
              payload.resize(method->compress(debt, {}, nullptr, payload));
              method->decompress(payload, {}, part);
              for (std::size_t i = 0; i < count; ++i) debt[i] -= part[i];
            }
            first += count;
          }
        }
        const Floats way = mean(sent);
        for (std::size_t i = 0; i < common.size(); ++i) common[i] -= 0.8f * way[i];
        x.assign(kRanks, common);
      });
}

TEST(ModelSync, CompressedLocalStepsSendFarLessAndStayTogether) {
  constexpr int kRanks = 2;
  World world = make_world(kRanks);
  std::vector<Floats> found(kRanks);
  each_rank(kRanks, [&](int rank) {
    Trainee trainee(world[static_cast<std::size_t>(rank)], "local:steps=10|qint:bits=4+ef");
    for (int step = 0; step < 40; ++step) trainee.step();
    const SyncStatistics statistics = trainee.sync.statistics();
    EXPECT_EQ(statistics.steps, 40u);
    EXPECT_EQ(statistics.meetings, 4u);
    EXPECT_GT(statistics.sent_bytes, 0u);
    EXPECT_LT(statistics.sent_bytes, statistics.dense_bytes / 40);
    found[static_cast<std::size_t>(rank)] = trainee.x;
  });
  EXPECT_EQ(found[0], found[1]);
}

TEST(ModelSync, GoesOnFromACheckpointWithTheSameBits) {
  for (const char* spec : {"diloco:steps=3|topk:ratio=0.1+ef", "local:steps=3,delay=2",
                           "streaming-diloco:steps=4,fragments=2,delay=2", "dpsgd", "sgp:delay=1",
                           "choco", "dcd", "bsp|topk:ratio=0.1+ef", "postlocal:warmup=2,steps=2",
                           "local:steps=3,delay=2|fp16"}) {
    constexpr int kRanks = 3;
    World world = make_world(kRanks);
    each_rank(kRanks, [&](int rank) {
      const Communicator& communicator = world[static_cast<std::size_t>(rank)];
      Trainee first(communicator, spec);
      for (int step = 0; step < 7; ++step) first.step();
      const std::vector<std::byte> saved = first.sync.save();
      const Floats then = first.x;
      for (int step = 0; step < 7; ++step) first.step();

      Trainee second(communicator, spec);
      second.step();
      second.x = then;
      second.go_on_from(7);
      second.sync.load(saved);
      for (int step = 0; step < 7; ++step) second.step();
      EXPECT_EQ(first.x, second.x) << spec;

      const auto refused = [&](std::span<const std::byte> bytes) {
        return thrown_by([&] { second.sync.load(bytes); }).code() == Code::InvalidArgument;
      };
      EXPECT_TRUE(refused({})) << spec;
      EXPECT_TRUE(refused(std::span(saved).first(saved.size() - 1))) << spec;
    });
  }
}

TEST(ModelSync, GoesOnFromOneCountAfterCheckpointsOfDifferentSteps) {
  constexpr int kRanks = 3;
  World world = make_world(kRanks);
  for (const char* spec :
       {"diloco:steps=4|randomk:ratio=0.1+ef", "local:steps=4,delay=2", "easgd:steps=4",
        "streaming-diloco:steps=4,fragments=2,delay=1", "dpsgd", "sgp:steps=2,delay=1", "choco",
        "dcd:steps=4", "bsp|randomk:ratio=0.1+ef", "diloco:warmup=4,steps=4"})
    for (const std::uint64_t ahead : {2, 4, 6, 8})
      each_rank(kRanks, [&](int rank) {
        const Communicator& communicator = world[static_cast<std::size_t>(rank)];
        Trainee first(communicator, spec), second(communicator, spec);
        std::vector<std::byte> saved;
        for (std::uint64_t step = 1; step <= ahead; ++step) {
          first.step();
          if (step != ahead - (rank == 1 ? 0 : 1)) continue;
          saved = first.sync.save();
          std::ranges::copy(first.x, second.x.begin());
        }
        first.sync.average();
        second.sync.load(saved);
        EXPECT_EQ(second.sync.statistics().steps, ahead) << spec;
        Communicator own = communicator;
        for (std::uint64_t step = ahead; step < 12; ++step) {
          second.step();
          own.barrier().wait();  // as an all-reduce of the loss
        }
        Floats of_rank_0 = second.x;
        own.broadcast(of_rank_0.data(), of_rank_0.size(), DType::Float32, 0).wait();
        if (std::string_view(spec).starts_with("diloco") || std::string_view(spec).starts_with("bsp")) {
          EXPECT_EQ(second.x, of_rank_0) << spec << " " << ahead;
        }
        second.sync.average();
        EXPECT_LT(distance(second.x, first.x), 10) << spec;
      });
}

/// Returns the bytes and the parameters of a training after `steps` of its 12 steps.
std::pair<std::vector<std::byte>, Floats> saved_after(Trainee& trainee, std::uint64_t steps) {
  std::pair<std::vector<std::byte>, Floats> saved;
  for (std::uint64_t step = 1; step <= 12; ++step) {
    trainee.step();
    if (step == steps) saved = {trainee.sync.save(), trainee.x};
  }
  return saved;
}

TEST(ModelSync, ARankThatHasSavedBeforeARoundFollowsItsResult) {
  struct Case {
    const char* spec;
    std::uint64_t behind, ahead;
  };
  constexpr int kRanks = 3;
  World world = make_world(kRanks);
  for (const Case& one : {Case{"diloco:steps=4", 7, 8},
                          {"diloco:steps=2", 3, 8},
                          {"diloco:steps=3,warmup=3", 2, 6},
                          {"local:steps=4", 7, 8},
                          {"muloco:steps=4,delay=1|none", 7, 8}})
    each_rank(kRanks, [&](int rank) {
      const Communicator& communicator = world[static_cast<std::size_t>(rank)];
      Trainee first(communicator, one.spec), second(communicator, one.spec);
      const auto [bytes, x] = saved_after(first, rank == 0 ? one.behind : one.ahead);
      std::ranges::copy(x, second.x.begin());
      second.sync.load(bytes);
      second.go_on_from(one.ahead);
      for (std::uint64_t step = one.ahead; step < 12; ++step) second.step();
      first.sync.average();
      second.sync.average();
      // With a delay, rank 0 makes one step from other parameters.
      const bool has_delay = std::string_view(one.spec).contains("delay");
      EXPECT_LE(distance(second.x, first.x), has_delay ? 1 : 0) << one.spec;
    });
}

TEST(ModelSync, OnlyARankThatHasSavedBeforeARoundDropsItsResiduals) {
  World world = make_world(2);
  for (const char* spec : {"sparseloco:steps=1,memory=1,min_bytes=0|topk:ratio=0.25+ef",
                           "bsp|topk:ratio=0.25+ef"})
    each_rank(2, [&](int rank) {
      Floats x(2000), g(x.size());
      const auto make = [&] {
        return ModelSync(world[static_cast<std::size_t>(rank)], {{"x", std::span(x), g.data()}}, spec);
      };
      const auto step = [&](ModelSync& sync, float factor) {
        for (std::size_t i = 0; i < g.size(); ++i) g[i] = factor * static_cast<float>(i);
        sync.before_update();
        for (std::size_t i = 0; i < g.size(); ++i) x[i] += g[i];
        sync.after_update();
      };
      ModelSync first = make(), second = make();
      // Rank 0 owes half of its gradient after the second step, and rank 1 three quarters.
      step(first, rank == 0 ? 2 : 0);
      std::vector<std::byte> saved = first.save();
      const Floats then = x;
      step(first, rank == 0 ? 0 : 4);
      if (rank == 0) std::ranges::copy(then, x.begin());
      second.load(rank == 0 ? saved : first.save());
      for (int rest = 0; rest < 8; ++rest) step(second, 0);
      for (const std::size_t i : {100, 700, 1200, 1900})
        EXPECT_EQ(x[i], static_cast<float>((i < 1000 ? 2 : 3) * i)) << spec << " " << i;
    });
}

/// Returns the bytes and the parameters that `survivor` saves, when the other rank dies before step 8.
std::pair<std::vector<std::byte>, Floats> saved_alone(const char* spec, int survivor) {
  const auto hub = std::make_shared<transport::LoopbackHub>(2);
  World world = make_mortal_world(hub);
  std::optional<Trainee> trainees[2];
  each_rank(2, [&](int rank) {
    Trainee& trainee = trainees[rank].emplace(world[static_cast<std::size_t>(rank)], spec);
    for (int step = 0; step < 7; ++step) trainee.step();
    trainee.sync.save();  // What is in flight arrives.
  });
  hub->kill(1 - survivor);
  Trainee& trainee = *trainees[survivor];
  try {
    trainee.step();
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): with a delay, the error comes later
  }
  return {trainee.sync.save(), trainee.x};
}

TEST(ModelSync, ARoundThatHasFailedIsMadeAfterTheLoad) {
  World world = make_world(2);
  for (const char* spec :
       {"diloco:steps=4|topk:ratio=0.1+ef", "muloco:steps=4,delay=1,memory=0.5", "local:steps=4",
        "bsp|topk:ratio=0.1+ef", "dpsgd:steps=4,delay=0", "choco:steps=4"}) {
    const std::array saved{saved_alone(spec, 0), saved_alone(spec, 1)};
    each_rank(2, [&](int rank) {
      const auto r = static_cast<std::size_t>(rank);
      Trainee resumed(world[r], spec), whole(world[r], spec);
      std::ranges::copy(saved[r].second, resumed.x.begin());
      resumed.sync.load(saved[r].first);
      resumed.go_on_from(resumed.sync.statistics().steps);
      while (resumed.sync.statistics().steps < 13) resumed.step();
      for (int step = 0; step < 13; ++step) whole.step();
      // Compressed gossip starts anew from the average, which is all that its rounds approach.
      if (std::string_view(spec).starts_with("choco")) {
        EXPECT_EQ(resumed.sync.statistics().meetings, 1U);
      } else {
        EXPECT_LT(distance(resumed.x, whole.x), 1e-5f) << spec;
      }
      resumed.sync.average();
      whole.sync.average();
    });
  }
}

TEST(ModelSync, ChangesItsPaceInTheMiddle) {
  constexpr int kRanks = 2;
  World world = make_world(kRanks);
  each_rank(kRanks, [&](int rank) {
    Trainee trainee(world[static_cast<std::size_t>(rank)], "local:steps=2");
    std::vector<int> meetings;
    for (int step = 1; step <= 12; ++step) {
      if (step == 4) trainee.sync.set_steps(4);
      if (trainee.sync.needs_parameters()) meetings.push_back(step);
      trainee.step();
      EXPECT_EQ(trainee.sync.statistics().meetings, meetings.size());
    }
    EXPECT_EQ(meetings, (std::vector{2, 4, 8, 12}));
  });
}

TEST(ModelSync, RefusesWhatMakesNoSenseAndSaysWhy) {
  const auto refused = [](const std::string& spec, const std::vector<std::string>& words) {
    const Status status = thrown_by([&] { SyncPlan plan(spec); });
    EXPECT_EQ(status.code(), Code::InvalidArgument) << spec;
    for (const std::string& word : words)
      EXPECT_NE(status.message().find(word), std::string::npos)
          << word << " in: " << status.message();
  };
  refused("dilocco", {"dilocco", "diloco"});
  refused("diloco:step=4", {"step", "steps"});
  refused("diloco:steps=0", {"steps=0"});
  refused("diloco+ef", {"+ef", "|"});
  refused("diloco|qintt", {"qintt", "qint"});
  refused("local:steps=4,delay=5", {"delay=5", "steps=4"});
  refused("streaming-diloco:steps=10,fragments=3", {"fragments=3", "steps=10"});
  refused("dpsgd|qint", {"choco"});
  refused("choco:graph=onepeer", {"stays"});
  SyncPlan plan("diloco");
  plan.mixing = SyncMixing::PushSum;
  World world = make_world(2);
  Floats x(4);
  const auto made = [&](std::vector<SyncParameter> parameters, const SyncPlan& given) {
    return thrown_by([&] { ModelSync(world[0], std::move(parameters), given); });
  };
  EXPECT_EQ(made({{"x", x}}, plan).code(), Code::InvalidArgument);
  std::vector<double> doubles(4);
  EXPECT_NE(made({{"x", doubles}}, "local").message().find("fp64"), std::string::npos);
  EXPECT_NE(made({{"x", x}}, "bsp").message().find("gradient"), std::string::npos);
  each_rank(2, [&](int rank) {
    Floats own(4);
    const Status status = thrown_by([&] {
      ModelSync(world[static_cast<std::size_t>(rank)], {{"x", own}},
                rank == 0 ? "local:steps=4" : "local:steps=5");
    });
    EXPECT_EQ(status.code(), Code::Mismatch);
    EXPECT_NE(status.message().find("steps=5"), std::string::npos) << status.message();
  });
}

}  // namespace
}  // namespace tersum::test
