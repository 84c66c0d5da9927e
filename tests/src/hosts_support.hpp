// What tests of the hierarchical exchange share: the same exchange between ranks that are the hosts.
#pragma once

#include <map>
#include <string>
#include <utility>
#include <vector>

#include "src/exchange_support.hpp"

namespace tersum::test {

/// The ranks of each host. `hosts` has a letter for each rank.
inline std::vector<std::vector<int>> ranks_by_host(const std::string& hosts) {
  std::map<char, std::size_t> places;
  std::vector<std::vector<int>> members;
  for (std::size_t rank = 0; rank < hosts.size(); ++rank) {
    const std::size_t place = places.emplace(hosts[rank], places.size()).first->second;
    members.resize(places.size());
    members[place].push_back(static_cast<int>(rank));
  }
  return members;
}

/// What some ranks have of each gradient together, in fp32.
inline Tensors sums_of(const Model& model, const std::vector<int>& ranks, std::uint64_t step,
                       float divisor) {
  std::vector<std::vector<float>> sums;
  for (const Gradient& gradient : model) sums.emplace_back(gradient.count);
  for (const int rank : ranks) {
    const Tensors tensors = gradients_of(model, rank, step);
    for (std::size_t g = 0; g < model.size(); ++g) {
      const auto values = as_floats(model[g].dtype, tensors[g]);
      for (std::size_t i = 0; i < values.size(); ++i)
        sums[g][i] = rank == ranks.front() ? values[i] : sums[g][i] + values[i];
    }
  }
  Tensors tensors;
  for (std::vector<float>& sum : sums) {
    for (float& value : sum) value /= divisor;
    const auto bytes = std::as_bytes(std::span(sum));
    tensors.emplace_back(bytes.begin(), bytes.end());
  }
  return tensors;
}

/// results[rank][step], if each host exchanges the sum of its ranks as one rank would.
inline std::vector<std::vector<Tensors>> results_by_host(const std::string& hosts,
                                                         const Model& model,
                                                         const ExchangeOptions& options,
                                                         std::uint64_t steps) {
  const auto members = ranks_by_host(hosts);
  const float each = static_cast<float>(hosts.size()) / static_cast<float>(members.size());
  Model of_hosts = model;
  for (Gradient& gradient : of_hosts) {
    const DType own = std::exchange(gradient.dtype, DType::Float32);
    if (!gradient.owner) continue;
    if (options.compressor == "none" && own != DType::Float32 && members.size() > 1)
      gradient.compressor = own == DType::BFloat16 ? "bf16" : "fp16";
    const auto has_owner = [&](const auto& ranks) {
      return std::ranges::count(ranks, *gradient.owner) > 0;
    };
    gradient.owner = static_cast<int>(std::ranges::find_if(members, has_owner) - members.begin());
  }
  std::vector<std::vector<Tensors>> results(hosts.size());
  std::string alone;
  for (const auto& ranks : members) alone += hosts[static_cast<std::size_t>(ranks.front())];
  World world = test::make_hosts(alone);
  each_rank(static_cast<int>(members.size()), [&](int host) {
    const std::vector<int>& ranks = members[static_cast<std::size_t>(host)];
    GradientExchange exchange(world[static_cast<std::size_t>(host)], of_hosts, options);
    for (std::uint64_t step = 0; step < steps; ++step) {
      Tensors sums = sums_of(model, ranks, step, options.op == ReduceOp::Average ? each : 1);
      run_step(exchange, backward_order(model), sums);
      for (const int rank : ranks) {
        Tensors own = gradients_of(model, rank, step);
        for (std::size_t g = 0; g < model.size(); ++g) {
          if (model[g].owner.value_or(rank) != rank) continue;
          const auto values = as_floats(DType::Float32, sums[g]);
          for (std::size_t i = 0; i < values.size(); ++i)
            put(model[g].dtype, own[g].data(), i, values[i], 0);
        }
        results[static_cast<std::size_t>(rank)].push_back(std::move(own));
      }
    }
  });
  return results;
}

/// The ranks take turns as owners of its gradients.
inline Model with_owners(Model model, int ranks) {
  for (Gradient& gradient : model) gradient.owner = gradient.position % ranks;
  return model;
}

}  // namespace tersum::test
