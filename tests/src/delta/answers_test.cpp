// A call of a DeltaGather on the CPU does not wait for answers.
#include "src/delta/answers_cases.hpp"

namespace tersum::test {

struct WeightsOnHost {
  using Buffer = std::vector<std::byte>;
  static constexpr DeltaPlace kPlace = DeltaPlace::Host;

  static bool is_there() { return true; }
  static void use_device_of(std::size_t /*rank*/) {}
  static void copy(void* to, const void* from, std::size_t bytes) { std::memcpy(to, from, bytes); }
};

INSTANTIATE_TYPED_TEST_SUITE_P(Host, DeltaAnswers, WeightsOnHost);

}  // namespace tersum::test
