// What workers and servers say to each other. Each letter starts with one of these numbers; what
// follows is in the comments, bulk data behind a bar.
#pragma once

#include <cstdint>

namespace tersum::parameters {

enum class Say : std::uint64_t {
  // Worker to server. A server's journal has what changes its values, with the worker behind the
  // kind.
  Open = 1,   ///< process, number of the last push that this server is known to have, whether it is
              ///< known to have values, sample of worker 0's weights, agreement
  First = 2,  ///< number, part | first values
  Push = 3,   ///< number, part, step, rate | payload
  Pull = 4,   ///< request, part, milliseconds to wait
  Leave = 5,  ///< nothing
  Skip = 12,  ///< number, part

  // Server to worker.
  Welcome = 6,   ///< number of the last push that it has, what it has as Holds
  Received = 7,  ///< number of a push that it will not lose
  Values = 8,    ///< request, version, lead, whether they are whole | payload
  Failed = 9,    ///< request, or 0 for all that will ever come; code, message

  // In the journal alone.
  Come = 10,  ///< process
  Go = 11,    ///< nothing
};

/// What a server has when it welcomes a worker.
enum class Holds : std::uint64_t { Nothing, FirstValues, TrainedValues };

}  // namespace tersum::parameters
