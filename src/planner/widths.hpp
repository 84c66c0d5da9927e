// The widths of `lean`, among which a plan takes no fewer bits than the link needs.
#pragma once

#include <string>
#include <vector>

namespace tersum::planner {

/// The bits of a spec of `lean` that keeps no state, or 0 for any other spec.
int lean_bits(const std::string& spec);

/// `spec`, and before it the same with each greater width, from 4 bits down. Any spec for which
/// lean_bits() is 0 stays alone.
std::vector<std::string> with_wider_widths(const std::string& spec);

/// The bytes of an all-reduce between `ranks` ranks, divided by what they would be if the sum
/// travelled in the same width as the gradients.
double widening(const std::string& spec, int ranks);

}  // namespace tersum::planner
