// What the parts of the C interface share: handles, and the border that no exception crosses.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstring>
#include <string>
#include <utility>
#include <vector>

#include "src/base/config.hpp"
#include "tersum/communicator.hpp"
#include "tersum/elastic_job.hpp"
#include "tersum/error.hpp"
#include "tersum/gradient_exchange.hpp"
#include "tersum/named_calls.hpp"
#include "tersum/tersum.h"

struct tersum_config {
  tersum::SettingsEnvironment settings;  // what the environment said, and what the program has set
};
struct tersum_comm {
  tersum::Communicator communicator;
};
struct tersum_work {
  tersum::Work work;
  tersum::NamedWork named;  // the same, if it is that of a named call
};
struct tersum_exchange {
  tersum::GradientExchange exchange;
};
struct tersum_states {
  tersum::SavedStates states;
};
struct tersum_elastic {
  tersum::ElasticJob job;
  std::string address;
  std::vector<std::uint64_t> members{}, late{};  // of the last step that was given out
  std::vector<std::vector<std::byte>> parts{};   // that were saved or gathered last
  std::vector<const void*> pointers{};           // to these
  std::vector<std::size_t> sizes{};
};

namespace tersum::c_api {

/// Makes `status` this thread's last error and returns its code. Ok is not remembered.
int remember(const Status& status) noexcept;
/// The same for the exception that is being handled.
int remember_current() noexcept;

/// Runs `function` and returns Ok or the code of what it threw.
template <class Function>
int guarded(Function&& function) noexcept {
  try {
    std::forward<Function>(function)();
    return TERSUM_OK;
  } catch (...) {
    return remember_current();
  }
}

/// Error InvalidArgument if `pointer` is null.
template <class T>
T& required(T* pointer, const char* name) {
  if (pointer == nullptr) throw Error(Code::InvalidArgument, std::string(name) + " is NULL");
  return *pointer;
}

/// Returns the caller's struct. Error InvalidArgument unless its field `size` is its sizeof, which
/// shows that it was initialised.
template <class T>
T& sized(T& given, const char* name) {
  if (given.size != sizeof(T)) {
    throw Error(Code::InvalidArgument, std::string(name) + ".size is " +
                                           std::to_string(given.size) + ", not " +
                                           std::to_string(sizeof(T)) +
                                           ": start from the _INIT macro, or set it to sizeof");
  }
  return given;
}

/// Calls a function of an exchange.
template <class Exchange, class Function>
int with(Exchange* exchange, Function&& function) noexcept {
  return guarded([&] { function(required(exchange, "exchange").exchange); });
}

/// Views of data[count] of bytes[count].
std::vector<std::span<const std::byte>> views_of(const void* const* data, const std::size_t* bytes,
                                                 std::size_t count);
/// A time that a fetch may take. Error InvalidArgument if it is negative.
std::chrono::milliseconds fetch_time(std::int64_t milliseconds);

/// Sizes of the tensor `name`, from given.shape[given.dimensions].
template <class Given>
std::vector<std::size_t> shape_of(const Given& given, const std::string& name) {
  if (given.dimensions == 0) return {};
  const std::size_t* const shape = &required(given.shape, (name + ".shape").c_str());
  return {shape, shape + given.dimensions};
}

/// What the caller has described, for the C++ interface. `options` may be null.
std::vector<Gradient> gradients_of(const tersum_gradient_t* gradients, std::size_t count);
ExchangeOptions exchange_options_of(const tersum_exchange_options_t* options);
/// Error InvalidArgument if result.size is wrong.
void copy_statistics(const ExchangeStatistics& now, tersum_exchange_statistics_t& result);

/// Copies what was saved to buffer[capacity], if there is one, and says how long it is. Error
/// InvalidArgument if the capacity is too small.
void copy_saved(const std::vector<std::byte>& saved, void* buffer, std::size_t capacity,
                std::size_t* bytes);

/// What the caller has named is of this type, or an error that says which value is wrong (the C++
/// call checks the range itself; here only what does not fit the enum's byte).
DType dtype_of(tersum_dtype_t dtype);
ReduceOp op_of(tersum_op_t op);

}  // namespace tersum::c_api
