// C interface: undoing the momentum of compressors.
#include <span>

#include "src/api/c_api.hpp"
#include "src/exchange/momentum/velocities.hpp"

struct tersum_velocities {
  tersum::runtime::Velocities kept;
};

namespace tersum::c_api {
namespace {

/// Calls `function` with the object behind the handle, and returns the code of the outcome.
template <class Function>
int with_velocities(tersum_velocities_t* velocities, Function function) noexcept {
  return guarded([&] { function(required(velocities, "velocities").kept); });
}

template <class T>
std::span<const T> list_at(const T* first, std::size_t count, const char* name) {
  return {count > 0 ? &required(first, name) : nullptr, count};
}

}  // namespace
}  // namespace tersum::c_api

int tersum_velocities_create(const tersum_gradient_t* gradients, const double* momenta,
                             size_t count, tersum_velocities_t** velocities) {
  using namespace tersum::c_api;
  return guarded([&] {
    auto& result = required(velocities, "velocities");
    result =
        new tersum_velocities{{gradients_of(gradients, count), list_at(momenta, count, "momenta")}};
  });
}

int tersum_velocities_subtract(tersum_velocities_t* velocities, size_t index, void* result,
                               void* stream) {
  return tersum::c_api::with_velocities(
      velocities, [&](auto& kept) { kept.subtract(index, result, tersum::Stream{stream}); });
}

int tersum_velocities_commit(tersum_velocities_t* velocities) {
  return tersum::c_api::with_velocities(velocities, [](auto& kept) { kept.commit(); });
}

int tersum_velocities_rollback(tersum_velocities_t* velocities) {
  return tersum::c_api::with_velocities(velocities, [](auto& kept) { kept.rollback(); });
}

int tersum_velocities_mark(tersum_velocities_t* velocities, const size_t* gradients, size_t count) {
  using namespace tersum::c_api;
  return with_velocities(velocities, [&](auto& kept) {
    for (const size_t index : list_at(gradients, count, "gradients")) kept.mark(index);
  });
}

int tersum_velocities_return(tersum_velocities_t* velocities, const size_t* gradients,
                             size_t count) {
  using namespace tersum::c_api;
  return with_velocities(velocities, [&](auto& kept) {
    for (const size_t index : list_at(gradients, count, "gradients")) kept.return_to_mark(index);
  });
}

int tersum_velocities_scale(tersum_velocities_t* velocities, double factor) {
  return tersum::c_api::with_velocities(velocities, [&](auto& kept) { kept.scale(factor); });
}

int tersum_velocities_get(tersum_velocities_t* velocities, size_t index, int marked, void* values) {
  return tersum::c_api::with_velocities(velocities,
                                        [&](auto& kept) { kept.get(index, marked != 0, values); });
}

int tersum_velocities_set(tersum_velocities_t* velocities, size_t index, const void* values) {
  return tersum::c_api::with_velocities(velocities, [&](auto& kept) { kept.set(index, values); });
}

int tersum_velocities_destroy(tersum_velocities_t* velocities) {
  return tersum::c_api::guarded([&] { delete velocities; });
}
