// The variables that the Python package reads. The library spells and checks them, so that Python
// and tersum-info agree, and says when TERSUM_AUTO cannot do what its user expects.
#pragma once

#include <string>
#include <vector>

#include "src/base/config.hpp"
#include "tersum/gradient_exchange.hpp"

namespace tersum {

struct PackageVariable {
  std::string variable;
  std::string value;  ///< in its usual spelling; empty if it is not set
  std::string help;
};

/// Returns all variables of the package, with their values in `environment`.
std::vector<PackageVariable> package_variables(const SettingsEnvironment& environment);

/// Returns a message for each of them that is invalid, and for each misspelt TERSUM_TORCH_* name.
std::vector<std::string> package_problems(const SettingsEnvironment& environment);

/// Returns the usual spelling of `text` as a value of a setting or of a variable of the package.
/// An invalid value is only trimmed. Error InvalidArgument if `variable` is a misspelt name.
std::string usual_spelling(const std::string& variable, const std::string& text);

/// Call it for a new exchange. If only TERSUM_AUTO or TERSUM_SUM_COMPRESSOR names a compressor,
/// rank 0 says what to set instead, once in a process. The exchanges that TERSUM_AUTO makes all name
/// their compressors.
void warn_of_wrong_variable(const Communicator& communicator,
                            const std::vector<Gradient>& gradients, const ExchangeOptions& options);

}  // namespace tersum
