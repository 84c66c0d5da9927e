// While the ranks of an elastic job change, common state on a GPU fares as it does on a CPU.
#include <gtest/gtest.h>

#include <list>

#include "src/device_gradients_support.hpp"
#include "src/elastic/lasting_exchange.hpp"

namespace tersum::test {
namespace {

struct ElasticMember {
  explicit ElasticMember(const Model& model)
      : exchange(make_local_world(1, quiet()).front(), model, {}) {
    exchange.fit(buffer);
  }

  elastic::LastingExchange exchange;
  elastic::StepBuffer buffer;
};

/// Returns the results of all ranks in all steps. After two steps one member leaves and two join.
/// In the last step rank 0 has no gradient.
Tensors results_around_a_change(const Model& model) {
  const elastic::Membership nobody("", "", quiet(), true);
  const elastic::Team alone({}, quiet());
  const elastic::Crew crew(nobody, alone, quiet());
  std::list<ElasticMember> members;
  Tensors results;
  for (const std::uint64_t first : {0U, 2U}) {
    for (ElasticMember& member : members) member.exchange.close({});
    if (!members.empty()) members.pop_back();
    for (int joining = 0; joining < 2; ++joining) members.emplace_front(model);
    const std::size_t before = results.size();
    results.resize(before + 2 * members.size());
    World world = make_local_world(static_cast<int>(members.size()), quiet());
    each_rank(static_cast<int>(members.size()), [&](int rank) {
      const auto place = static_cast<std::size_t>(rank);
      auto& [exchange, buffer] = *std::next(members.begin(), rank);
      exchange.open(world[place], first);
      EXPECT_EQ(exchange.gradient(0).memory, model[0].memory);
      for (std::uint64_t step = first; step < first + 2; ++step) {
        Bytes values = gradients_of(model, rank, step)[0];
        exchange.submit(0, {step == 3 && rank == 0 ? nullptr : values.data()}, buffer);
        exchange.await(crew);
        exchange.commit();
        const Bytes all = exchange.on_host(buffer);
        const auto begin = exchange.gradient(0).memory == MemoryType::Host
                               ? all.begin()
                               : all.end() - std::ssize(values);
        results[before + 2 * place + step - first].assign(begin, begin + std::ssize(values));
      }
    });
  }
  return results;
}

TEST(DeviceCommonState, ReachesNewcomersAsOnTheCpu) {
  if (gpus() == 0) GTEST_SKIP() << "no GPU here";
  for (const char* spec : {"powersgd:rank=2", "powersgd:rank=2+ef", "acpsgd:rank=2+ef=int8",
                           "intsgd", "topk:ratio=0.1+ef21", "qint+ef21", "dgc:ratio=0.1"}) {
    Model model = {gradient("weight", std::size_t{48} * 64)};
    model[0].shape = {48, 64};
    model[0].compressor = spec;
    EXPECT_TRUE(results_around_a_change(on_device(model)) == results_around_a_change(model))
        << spec;
  }
}

}  // namespace
}  // namespace tersum::test
