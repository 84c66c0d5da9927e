// What an engine knows of groups and operations: shared by the engine, its FailurePropagator and
// its StallMonitor.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <ranges>
#include <tuple>
#include <unordered_map>

#include <boost/container/small_vector.hpp>

#include "src/engine/group.hpp"
#include "src/engine/signature.hpp"
#include "transport/base/transport.hpp"

namespace tersum::runtime {

/// Brings the operations of a group together, and among them those of one number.
struct KeyOrder {
  bool operator()(const transport::Key& a, const transport::Key& b) const noexcept {
    return std::tie(a.communicator, a.operation, a.slice, a.hop) <
           std::tie(b.communicator, b.operation, b.slice, b.hop);
  }
};
template <class Value>
using ByKey = std::map<transport::Key, Value, KeyOrder>;

/// The entries of one group, and of one operation of it.
template <class Value>
auto of_group(const ByKey<Value>& map, std::uint32_t group) {
  return std::ranges::subrange(map.lower_bound({group, 0, 0, 0}),
                               map.upper_bound({group, ~0u, kWholeGroup, ~std::uint64_t{0}}));
}
template <class Value>
auto of_operation(const ByKey<Value>& map, std::uint32_t group, std::uint64_t number) {
  return std::ranges::subrange(map.lower_bound({group, 0, number, 0}),
                               map.upper_bound({group, ~0u, number, ~std::uint64_t{0}}));
}

/// A message that has come before its operation has started here.
struct EarlyMessage {
  int peer;  ///< world rank
  Signature signature;
};

/// Only the engine adds and removes entries.
struct Tables {
  ByKey<std::shared_ptr<Operation>> active;
  std::unordered_map<std::uint32_t, std::shared_ptr<Group>> groups;
  /// Each with what ends the calls that peers still make in it; Ok if they have been told.
  std::unordered_map<std::uint32_t, Status> closed_groups;
  ByKey<boost::container::small_vector<EarlyMessage, 3>> early;
};

}  // namespace tersum::runtime
